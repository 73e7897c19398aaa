"""A primary without peers, so that a test can set each of its inputs by itself."""

from support.commands import command
from unit.core.member import N1, PLAIN, LocalMember

from food.core.raft.messages import Epoch
from food.core.requests.quota import Quota
from food.core.roles.primary import Primary

EPOCH = Epoch(2, N1.store)


class Leader(LocalMember):
    def __init__(self, members=PLAIN, is_serving=True, log_version=2, **environment):
        super().__init__(members, nodes=3)
        self.local.replace_environment(self.local.environment._replace(**environment))
        self.local.promise_epoch(EPOCH)
        self.quota = Quota(self.local)
        self.primary = Primary(self.local, EPOCH, 0, self.quota)
        self.primary.begin(None)
        if log_version > 1:
            self.primary.raise_log_version(log_version)
        if is_serving:
            self.commit_all()

    @property
    def last_index(self):
        return self.local.log.last.index

    def commit_all(self):
        self.primary.commit_and_reply(self.last_index)
        self.local.outbox.take()

    def ask(self, *args):
        """Propose a command, and return its reply if that comes at once."""
        self.primary.propose("request", command(*args))
        return dict(self.local.outbox.take().replies).get("request")

    def count_revokes(self, now_ms):
        former_index = self.last_index
        self.primary.revoke_due_leases(now_ms)
        return self.last_index - former_index
