"""The search's main loop: pick a world that was rarely seen, walk on from it, and play end games on the way."""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Callable, Iterable
from random import Random

from search import checkpoints
from search.archive import Archive, Cell
from search.configurations import Configuration
from search.end_games import fail_over, risky_failovers
from search.fingerprint import Fingerprinter
from search.healthy import new_world
from search.runs import Failure, Origin, Run
from search.walks import walk

WALK_STEPS = 50  # counted again from each new durable state
START_SHARE = 0.1  # of walks, which begin in the healthy cluster
THEME_WEIGHTS = (45, 45, 10)  # of walks with no rare theme, with one, and with all
ORDINARY_ORIGIN_SHARE = 0.3  # of walks with themes, which begin in a world that needed none
SHORTER_TRACE = 0.8  # a world replaces another with its fingerprint if its trace has at most this part of the length
END_GAMES_MIN = 2  # for each durable state
END_GAME_SHARE = 0.5  # further end games are played while they have taken less than this part of the walks' steps
STEPS_PER_REPAIR = 500
GC_THRESHOLDS = (50_000, 50, 1_000)  # the archive only grows, and scanning it often would take most of the time


class Explorer:
    """The search in one configuration."""

    def __init__(self, configuration: Configuration, seed: int) -> None:
        self.configuration = configuration
        self.step_count = self.end_game_step_count = self.state_count = 0
        self._rng = Random(f"{configuration.name} {seed}")
        self._archives = defaultdict[tuple[str, ...], Archive](Archive)  # by the themes that their traces may use
        self._repair_count = 0
        try:
            self._start = Origin(checkpoints.save(new_world(configuration)), (), 0)
        except Exception as error:
            raise Failure(configuration, (), error) from error

    def explore(self) -> None:
        """Do one walk with its end games, and raise Failure if an oracle or an assertion fails."""
        rng = self._rng
        rare_themes = self.configuration.rare_themes
        themes = rng.choices([(), (rng.choice(rare_themes),), rare_themes], THEME_WEIGHTS)[0]
        archive = self._archives[themes]
        source = self._archives[()] if rng.random() < ORDINARY_ORIGIN_SHARE else archive
        # Rarity alone would starve the ordinary states near the start.
        origin = source.pick(rng) if rng.random() >= START_SHARE else None
        run = Run(self.configuration, origin or self._start)
        self._walk(run, self.configuration.usual_themes + themes, archive)
        if self._repair_count * STEPS_PER_REPAIR < self.step_count:
            self._repair_count += 1
            run.perform(("repair_everything", "n1"))

    def _walk(self, run: Run, themes: tuple[str, ...], archive: Archive) -> None:
        fingerprinter, end_depth = Fingerprinter(run.world), run.depth + WALK_STEPS
        former = fingerprinter.current()
        for step in walk(run.world, themes, self._rng):
            self.step_count += 1
            run.perform(step)
            fingerprint = fingerprinter.after_action(step[1])
            if fingerprint != former:
                durable, processes, leaf = archive.visit(fingerprint, former, run.depth)
                if leaf.origin is None or run.depth < SHORTER_TRACE * leaf.origin.depth:
                    self.state_count += leaf.origin is None
                    leaf.origin = run.origin()
                if fingerprint[0] != former[0] and durable.visits == 1:
                    end_depth = run.depth + WALK_STEPS
                if fingerprint[:2] != former[:2] and processes.visits.bit_count() == 1:  # at visit 1, 2, 4, 8, ...
                    self._play_failover(run, durable)
                former = fingerprint
            if run.depth >= end_depth:
                return

    def _play_failover(self, run: Run, durable: Cell) -> None:
        if durable.end_games >= END_GAMES_MIN and self.end_game_step_count > END_GAME_SHARE * self.step_count:
            return
        if failovers := risky_failovers(run.world):
            durable.end_games += 1
            branch, (victim, heir) = run.branch(), self._rng.choice(failovers)
            is_fenced = not run.world.nodes[victim].leads or self._rng.random() < 0.7
            for step in fail_over(branch.world, victim, heir, is_fenced=is_fenced):
                self.end_game_step_count += 1
                branch.perform(step)


def search(
    configurations: Iterable[Configuration],
    step_count: int,
    seed: int,
    on_progress: Callable[[list[Explorer]], None] = lambda explorers: None,
) -> list[Explorer]:
    """Explore the configurations in turn, for about `step_count` steps in total; raise Failure at the first."""
    explorers = [Explorer(configuration, seed) for configuration in configurations]
    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        while sum(explorer.step_count for explorer in explorers) < step_count:
            on_progress(explorers)
            min(explorers, key=lambda explorer: explorer.step_count).explore()
    finally:
        gc.set_threshold(*thresholds)
    return explorers
