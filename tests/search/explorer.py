"""The search's main loop: pick a world that was rarely seen, walk on from it, and play end games on the way."""

from __future__ import annotations

import gc
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from random import Random

from search import checkpoints
from search.actions import Action
from search.archive import Archive
from search.client_games import client_game, long_lease_game
from search.configurations import Configuration
from search.end_games import end_game, has_disagreement, is_pair
from search.fault_games import fault_game
from search.fingerprint import Fingerprint, Fingerprinter
from search.healthy import new_world
from search.limping import limping_game
from search.planned_changes import await_outcome, planned_change_game, possible_strikes
from search.runs import Failure, Origin, Run
from search.saving_games import saving_game
from search.takeovers import possible_losses, takeover_game
from search.walks import sample_interruptions, walk, with_eager_reads
from search.world import World

DEFAULT_STEPS = 200_000
PROBES_MAX = 7  # single interruptions that are tried on each picked world
WALK_STEPS = 45  # counted again from each new durable state
START_SHARE = 0.05  # of walks, which begin in the healthy cluster
THEME_WEIGHTS = (45, 45, 10)  # of walks with no rare theme, with one, and with all
ORDINARY_ORIGIN_SHARE = 0.4  # of walks with themes, which begin in a world that needed none
SHORTER_TRACE = 0.8  # a world replaces another with its fingerprint if its trace has at most this part of the length
END_GAMES_MIN = 2  # for each durable state
STEPS_PER_FURTHER_END_GAME = 60
STEPS_PER_THEMED_END_GAME = 60  # themes multiply the states, which get their end games at a later visit if need be
STEPS_PER_REPAIR, STEPS_PER_CLIENT_GAME, STEPS_PER_TAKEOVER_GAME = 500, 200, 500
STEPS_PER_FAULT_GAME = STEPS_PER_PLANNED_CHANGE = 200
STEPS_PER_LIMPING_GAME = 600
STEPS_PER_SAVING_GAME = STEPS_PER_LONG_LEASE_GAME = 300
HEALTHY_GAME_SHARE = 0.7  # of client games and takeover games, which begin in the healthy cluster
GC_THRESHOLDS = (50_000, 50, 1_000)  # the archive only grows, and scanning it often would take most of the time


class Explorer:
    """The search in one configuration."""

    def __init__(self, configuration: Configuration, seed: int) -> None:
        self.configuration = configuration
        self.step_count = self.end_game_step_count = self.state_count = 0
        self._rng = Random(f"{configuration.name} {seed}")
        self._game_rng = Random(f"{configuration.name} {seed} games")  # so a change of those leaves the walks alone
        self._fault_rng = Random(f"{configuration.name} {seed} faults")
        self._change_rng = Random(f"{configuration.name} {seed} changes")
        self._limp_rng = Random(f"{configuration.name} {seed} limps")
        self._saving_rng = Random(f"{configuration.name} {seed} saves")
        self._long_lease_rng = Random(f"{configuration.name} {seed} long leases")
        self._archives = defaultdict[tuple[str, ...], Archive](Archive)  # by the themes that their traces may use
        self._end_game_counts: dict[object, int] = {}  # by durable state; it has all that were seen
        self._tried_losses: set[object] = set()
        self._tried_strikes: set[object] = set()
        self._turn_counts = Counter[str]()
        try:
            self._start = Origin(checkpoints.save(new_world(configuration)), (), 0)
        except Exception as error:
            raise Failure(configuration, (), error) from error

    def explore(self) -> None:
        """Pick a world and walk on from it; raise Failure if an oracle or an assertion fails."""
        rng, rare_themes = self._rng, self.configuration.rare_themes
        themes = rare_themes and rng.choices([(), (rng.choice(rare_themes),), rare_themes], THEME_WEIGHTS)[0]
        source = self._archives[() if rng.random() < ORDINARY_ORIGIN_SHARE else themes]
        # Rarity alone would starve the ordinary states near the start.
        origin = (source.pick(rng) if rng.random() >= START_SHARE else None) or self._start
        run, all_themes = Run(self.configuration, origin), self.configuration.usual_themes + themes
        for step in sample_interruptions(run.world, all_themes, rng, PROBES_MAX):
            self._follow(Run(self.configuration, origin), [step], themes)
        self._follow(run, with_eager_reads(run.world, walk(run.world, all_themes, rng), rng), themes)
        self._play_long_games(run)

    def _play_long_games(self, run: Run) -> None:
        """Play the games that are due, mostly from the healthy cluster, and otherwise from the end of a walk."""
        if self._take_turn("repair", STEPS_PER_REPAIR):
            run.perform(("repair_everything", "n1"))
        elif "clients" in self.configuration.rare_themes and self._take_turn("clients", STEPS_PER_CLIENT_GAME):
            run = self._this_or_healthy(run)
            self._play(run, client_game, self._game_rng)
            if self._take_turn("repair after clients", 4 * STEPS_PER_REPAIR):
                run.perform(("repair_everything", "n1"))
        if self.configuration.has_takeover and self._take_turn("takeover", STEPS_PER_TAKEOVER_GAME):
            self._play(self._this_or_healthy(run), takeover_game, self._game_rng)
        if self.configuration.has_planned_changes and self._take_turn("planned change", STEPS_PER_PLANNED_CHANGE):
            self._play(Run(self.configuration, self._start), planned_change_game, self._change_rng)
        if self.configuration.rare_themes and self._take_turn("faults", STEPS_PER_FAULT_GAME):
            self._play(Run(self.configuration, self._start), fault_game, self._fault_rng)
        if self.configuration.has_takeover and self._take_turn("limping", STEPS_PER_LIMPING_GAME):
            self._play(Run(self.configuration, self._start), limping_game, self._limp_rng)
        if self._take_turn("saving", STEPS_PER_SAVING_GAME):
            self._play(Run(self.configuration, self._start), saving_game, self._saving_rng)
        if "clients" in self.configuration.rare_themes and self._take_turn("long lease", STEPS_PER_LONG_LEASE_GAME):
            self._play(Run(self.configuration, self._start), long_lease_game, self._long_lease_rng)

    def _take_turn(self, name: str, period_steps: int) -> bool:
        """Return whether something that happens once in so many steps is due, and if so, count it."""
        is_due = (self._turn_counts[name] + 0.5) * period_steps < self.step_count
        self._turn_counts[name] += is_due
        return is_due

    def _this_or_healthy(self, run: Run) -> Run:
        return Run(self.configuration, self._start) if self._game_rng.random() < HEALTHY_GAME_SHARE else run

    def _play(self, run: Run, game: Callable[[World, Random], Iterable[Action]], rng: Random) -> None:
        for step in with_eager_reads(run.world, game(run.world, rng), rng):
            self.end_game_step_count += 1
            run.perform(step)
            if game is takeover_game:
                self._try_new_losses(run)
            elif game is planned_change_game:
                self._try_new_strikes(run)

    def _try_new_strikes(self, run: Run) -> None:
        """Cause each fault on a copy of the world, once for each stage of each change.

        A game has only one fault, so chance alone would need hundreds of games to meet most combinations.
        """
        for strike, situation in possible_strikes(run.world):
            if situation in self._tried_strikes:
                continue
            self._tried_strikes.add(situation)
            branch = run.branch()
            branch.perform(strike)
            for step in await_outcome(branch.world, strike[1]):
                branch.perform(step)

    def _try_new_losses(self, run: Run) -> None:
        """Expect a takeover on a copy of the world, once for each combination of roles."""
        for name, situation in possible_losses(run.world):
            if situation not in self._tried_losses:
                self._tried_losses.add(situation)
                run.branch().perform(("expect_takeover", name))

    def _follow(self, run: Run, actions: Iterable[Action], themes: tuple[str, ...]) -> None:
        fingerprinter, end_depth = Fingerprinter(run.world), run.depth + WALK_STEPS
        former = fingerprinter.current()
        for step in actions:
            self.step_count += 1
            run.perform(step)
            fingerprint = fingerprinter.after_action(step[1])
            if fingerprint != former:
                if fingerprint.durable not in self._end_game_counts:
                    end_depth = run.depth + WALK_STEPS
                self._on_change(run, themes, fingerprint, former)
                former = fingerprint
            if run.depth >= end_depth:
                return

    def _on_change(self, run: Run, themes: tuple[str, ...], fingerprint: Fingerprint, former: Fingerprint) -> None:
        """Keep the world if it is new or was reached sooner, and play an end game on a copy if one is due."""
        ordinary = self._archives[()]
        archive = ordinary if ordinary.has_durable_state(fingerprint) else self._archives[themes]
        *_, processes, leaf = archive.visit(fingerprint, former, run.depth)
        if leaf.origin is None or run.depth < SHORTER_TRACE * leaf.origin.depth:
            self.state_count += leaf.origin is None
            leaf.origin = run.origin()
        played = self._end_game_counts.setdefault(fingerprint.durable, 0)
        if fingerprint[:-1] == former[:-1] or processes.visits.bit_count() != 1:  # only at visit 1, 2, 4, 8, ...
            return
        self._try_new_losses(run)
        if self._takes_end_game(run.world, played, is_ordinary=archive is ordinary):
            self._end_game_counts[fingerprint.durable] += 1
            self._play(run.branch(), end_game, self._rng)

    def _takes_end_game(self, world: World, played_count: int, *, is_ordinary: bool) -> bool:
        """Return whether an end game is due in a world, whose durable state has had `played_count` of them."""
        if played_count >= END_GAMES_MIN:
            return has_disagreement(world) and self._take_turn("further end game", STEPS_PER_FURTHER_END_GAME)
        # Members of a pair that agree on the log may still both hold the right to continue alone.
        if not is_pair(world) and not has_disagreement(world):
            return False
        return is_ordinary or self._take_turn("themed end game", STEPS_PER_THEMED_END_GAME)


def search(
    configurations: Iterable[Configuration],
    step_count: float,
    seed: int,
    on_progress: Callable[[list[Explorer]], None] = lambda explorers: None,
    duration_s: float = math.inf,
) -> list[Explorer]:
    """Explore the configurations in turn, for about `step_count` steps or `duration_s`, and raise the first Failure."""
    deadline_s = time.monotonic() + duration_s
    explorers = [Explorer(configuration, seed) for configuration in configurations]
    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        while sum(explorer.step_count for explorer in explorers) < step_count and time.monotonic() < deadline_s:
            on_progress(explorers)
            min(explorers, key=lambda explorer: explorer.step_count / explorer.configuration.share).explore()
    finally:
        gc.set_threshold(*thresholds)
    return explorers
