"""Mutants of the replacement of absent voters, which the runs of `REPLACEMENT_SEEDS` must detect."""

from simulator.mutants import CORE, DURABLE, LEADING, STAYS, Mutant
from simulator.plan import REPLACEMENT_SEEDS

VIEW = "lb.cluster.membership.voter_changes:LeaderView"
ROLES, AT_HAND = "only automatic roles change", "a learner is at hand"
IS_DEMOTION = "decode_conf_change(entry.data).kind is MemberChange.DEMOTE"

REPLACEMENT_MUTANTS = (
    Mutant(
        "a demoted member keeps its vote",
        "lb.raft.membership:MembershipHistory.append",
        (("if entry.kind is EntryKind.CONF:", f"if entry.kind is EntryKind.CONF and not {IS_DEMOTION}:"),),
        ("configuration",),
        first=REPLACEMENT_SEEDS[0],
    ),
    Mutant(
        "learners count towards a commit",
        f"{LEADING}.advance_commit",
        (("state.members.active.voters", "state.members.active.members"),),
        (DURABLE, *STAYS),
        first=REPLACEMENT_SEEDS[1],
    ),
    Mutant(
        "the promotion does not wait for the demotion to commit",
        f"{LEADING}.propose_conf",
        (("if members.last_change_index > state.commit:", "if False:"),),
        ("configuration", CORE),
        first=REPLACEMENT_SEEDS[0],
    ),
    Mutant(
        "a voter is demoted as soon as it is unresponsive",
        f"{VIEW}._absent_voter",
        (("peer.silent_ticks >= absence_ticks", "not peer.recent_active"),),
        ("only the absent are demoted",),
        first=REPLACEMENT_SEEDS[0],
    ),
    Mutant(
        "a voter with an explicit role is replaced",
        f"{VIEW}._absent_voter",
        (("self._movable_voters()", "self._voters()"),),
        (ROLES,),
        first=REPLACEMENT_SEEDS[12],
    ),
    Mutant(
        "a learner with an explicit role justifies a demotion",
        f"{VIEW}._absent_voter",
        (('self._learners("auto")', 'self._learners("auto") + self._learners("learner")'),),
        (AT_HAND,),
        first=REPLACEMENT_SEEDS[7],
    ),
    Mutant(
        "an unresponsive learner stays caught up",
        "lb.raft.progress:Progress.is_caught_up",
        (("max(self.round_ticks, now - self.round_started_at)", "self.round_ticks"),),
        (AT_HAND,),
        first=REPLACEMENT_SEEDS[0],
    ),
    Mutant(
        "one learner justifies two demotions",
        f"{VIEW}.next_change",
        (
            (
                "self.learner_to_promote()) is not None",
                "self.learner_to_promote()) and not self._absent_voter(absence_ticks)",
            ),
        ),
        ("one learner, one demotion",),
        first=REPLACEMENT_SEEDS[0],
    ),
    Mutant(
        "a leader does not record its own role",
        f"{VIEW}.outdated_records",
        (("for each in members.values()", "for each in members.values() if each.id != self.status.id"),),
        ("liveness",),
        first=REPLACEMENT_SEEDS[14],
    ),
)
