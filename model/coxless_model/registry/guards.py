"""What each mutant of the models of jobs, hosts and the fence does, and the bounds within which it fails."""

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from coxless_model.checker.system import System
from coxless_model.registry.entry import Bounds, Entry
from coxless_model.runs.mutant_runs import JobMutant


class Mutation(NamedTuple):
    does: str
    """What the model does without the guard."""
    faults: Mapping[str, int] = {}
    sizes: Mapping[str, int] = {}
    """Both are empty where the model's usual ones show the failure."""


class Guarded(Entry):
    """A model whose mutants are named by the guard that they lack."""

    killers: ClassVar[Mapping[str, str]]
    """The model's own list of its guards, each with the property that breaks without it."""
    mutations: ClassVar[Mapping[str, Mutation]]

    def system(self, guard: str, given: Bounds) -> System:
        _, faults, sizes = self._mutation(guard)
        return super().system(guard, given.over(Bounds(sizes, faults)))

    def guards(self) -> Mapping[str, str]:
        return {guard: self._mutation(guard).does for guard in self.killers}

    def mutants(self) -> Mapping[str, JobMutant]:
        return {
            guard: JobMutant(self.mutant_name(guard), does, self.killers[guard], self.system(guard, Bounds()))
            for guard, does in self.guards().items()
        }

    def _mutation(self, guard: str) -> Mutation:
        return self.mutations.get(guard, Mutation(f"go without `{guard}`"))


_STALL, _CUT = {"stalls": 1}, {"suspicions": 1}
_STOP_AND_LOSS, _LOST_ABORT = {"leaves": 1, "crashes": 1}, {"failed_votes": 1, "lost_replies": 1}
_CALM = {"crashes": 0}, {"iterations": 1}
"""For a failure that needs no fault. A shortest run would lose machines only to save their steps."""
_TWO_MACHINES = {"ranks": 2, "iterations": 3}

SAVEPOINTS = {
    "other_slot": Mutation("write the slot that holds the committed savepoint"),
    "await_unpin": Mutation("write a slot while a checkpoint reads it"),
    "skip_committed": Mutation("save again at a boundary that is committed already"),
    "wait_if_ahead": Mutation("let a rank that is ahead write into the open round"),
    "skip_if_behind": Mutation("let a rank that is behind write into the open round"),
    "skip_if_closed": Mutation("let a rank write into a round that has failed or was voted on"),
    "fail_if_passed": Mutation("keep a round open for a rank that has passed its boundary"),
    "pass_if_whole": Mutation("fail a round when a rank goes on that has written its copy"),
    "count_only_whole": Mutation("count a failed copy as whole"),
    "await_writers": Mutation("vote while a rank still writes"),
    "await_all": Mutation("vote yes before all ranks have written"),
    "vote_no": Mutation("vote yes for a round that has failed"),
    "vote_once": Mutation("vote twice on one round"),
    "obey_crew": Mutation("take a round for committed that the crew has refused"),
    "forget_dead_writers": Mutation("wait for the write of a rank that has ended"),
    "fail_if_ended": Mutation("keep an incomplete round open after its ranks have ended"),
    "keep_if_whole": Mutation("fail a complete round because its ranks have ended"),
    "await_decision": Mutation("choose what the ranks resume while a round is undecided"),
    "choose_once": Mutation("ask anew for each rank whether it may start"),
    "read_first": Mutation("let a rank go on before it has read the savepoint", {"crashes": 1}),
    "await_final": Mutation("give up the final savepoint when a checkpoint holds its slot", _STALL),
}
MIRRORS = {
    "only_committed": Mutation("resume a savepoint that nobody knows to be committed", _CUT),
    "only_whole": Mutation("resume a savepoint that lacks a part"),
    "two_keepers": Mutation("keep each part on one machine after a recovery"),
    "keepers_stay": Mutation(
        "leave a part with a machine that is leaving", {"leaves": 1}, {"ranks": 3, "iterations": 1}
    ),
    "fetch_first": Mutation("vote for a plan before copying the parts that it assigns"),
    "ask_store": Mutation("start from step 0 without asking the store whether the job has trained"),
    "mirror_first": Mutation("vote for a savepoint before holding the mirror of the neighbour's part"),
    "keep_older": Mutation("drop the last savepoint before the next one is committed"),
    "leave_last": Mutation("leave before the hand-over is decided", _STOP_AND_LOSS),
    "same_tick": Mutation("mirror a neighbour that is at another savepoint", _LOST_ABORT),
    "other_slots": Mutation("write the next savepoint over the committed one"),
    "detach_slots": Mutation("write the next savepoint over the resumed one", _CUT),
    "manifest_last": Mutation("write the manifest of a checkpoint before all its parts"),
    "use_checkpoint": Mutation("ignore the checkpoint when the savepoint is lost"),
    "drop_older": Mutation("keep the older savepoints after a commit", {"hangs": 1}, {"iterations": 3}),
    "keep_candidate": Mutation("drop a written savepoint that is not yet committed when the ranks end", *_CALM),
    "await_write": Mutation("end the job before its last checkpoint is written", *_CALM),
    "rescue": Mutation("end without a rescue when the last checkpoint has failed", _STALL),
    "rescue_held": Mutation("give up the rescue when one of its sources is lost", {"stalls": 1, "crashes": 1}),
    "look_in_folder": Mutation("ignore a newer savepoint that a hand-over has put in the folder", _STOP_AND_LOSS),
    "pull_deadline": Mutation("wait for a mirror without a deadline", _STALL),
    "write_deadline": Mutation("wait for a checkpoint without a deadline", _STALL),
    "kill_deadline": Mutation("wait for a killed rank without a deadline", _STALL),
    "setup_deadline": Mutation("wait for a rank's set-up without a deadline", _STALL),
    "doubt_memory": Mutation("prefer the memory of a machine that was cut off to the folder", _CUT | {"crashes": 1}),
    "confirm_upload": Mutation("take an upload for stored without checking its size", _STALL),
    "keep_rescued": Mutation("delete a rescued copy that no checkpoint has", _CUT | {"crashes": 1}),
    "confirm_exit": Mutation("exit with 0 although the last state is in no checkpoint", _STALL),
    "follow_no": Mutation("go on waiting when another machine has voted no", {"hangs": 1}),
    "repeat_abort": Mutation("send an abort only once, although it may be lost", _LOST_ABORT),
}
FAILOVER = {
    guard: each._replace(sizes=_TWO_MACHINES)
    for guard, each in {
        "await_term": Mutation("commit with a crew that no term has admitted"),
        "others_too_few": Mutation(
            "force a term although the other half is large enough to train", {"link_faults": 1, "restarts": 1}
        ),
        "fence_writes": Mutation("write a checkpoint without checking the folder's term"),
        "break_ties": Mutation("take either half of the voters for a quorum"),
        "ask_folder": Mutation("accept a majority or a won tie without the folder, which may let the other side go on"),
        "adopt_accepted": Mutation("propose one's own term although a voter has accepted another"),
        "keep_promises": Mutation("grant a ballot below the one that was promised"),
        "stay_to_vote": Mutation("exit at SIGTERM before voting on the next store", {"leaves": 1}),
        "take_over": Mutation(
            "wait for the lost voters of a term that has left this machine out",
            {"crashes": 1, "link_faults": 1, "restarts": 1},
        ),
    }.items()
}
_MOVE, _TWO_RANKS = {"store_losses": 1}, {"ranks": 2}
_AND_A_PERMIT = _MOVE | {"suspicions": 1}
FENCING = {
    "permit": Mutation("change the members without a permit", _MOVE, _TWO_RANKS),
    "permit_at": Mutation("use a permit of an earlier barrier", _MOVE | {"suspicions": 2}, _TWO_RANKS),
    "register_at": Mutation(
        "grant an application although the register has moved on",
        _MOVE | {"suspicions": 2},
        _TWO_RANKS | {"iterations": 4},
    ),
    "present_only": Mutation("let the host of an old store give permits", _AND_A_PERMIT, _TWO_RANKS),
    "keep_list": Mutation("leave the unchanged list out of the fence", _AND_A_PERMIT, _TWO_RANKS),
    "add_list": Mutation("forget the earlier permits of the same barrier", _AND_A_PERMIT, _TWO_RANKS),
    "anchor": Mutation("give a new store its first permit without an anchor", _MOVE, _TWO_RANKS),
    "each_list": Mutation("ask for an anchor in only one of the fence's lists", _AND_A_PERMIT, _TWO_RANKS),
    "never_back": Mutation("let a rank return to an earlier store", _MOVE, _TWO_RANKS),
    "closed_per_list": Mutation("let a restored list go on once its store has any permit", {"store_losses": 2}),
    "settle_late": Mutation("settle while the permitted lists can still be decided", _AND_A_PERMIT, _TWO_RANKS),
    "settle_own": Mutation("let a store settle that has had no permit", _AND_A_PERMIT, _TWO_RANKS),
    "settle": Mutation("keep the lists that were not decided", {"suspicions": 1}, _TWO_RANKS),
    "dead_anchor": Mutation("accept only a live member as an anchor", _MOVE | {"crashes": 1}, _TWO_RANKS),
}
HOSTS = {
    "all_ok": Mutation("vote yes for the host if only its leader's step has worked"),
    "all_hold": Mutation("count the host as a holder if only its leader has the state"),
    "resign": Mutation("stay in the crew of hosts when a rank has restarted"),
    "confirm": Mutation("train before all ranks of the host know the decision"),
    "agree_on_body": Mutation("let a shard enter the loop body if its own rendezvous has worked"),
    "agree_on_update": Mutation("let each shard skip an update by its own gradients"),
}
