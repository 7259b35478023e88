"""
Three-way merge of a config file's backend list into the registry.

All instances get the same file, but at different times: some late, some again after a crash, some
from an old disk image. Each edit must nevertheless take effect only once. An instance therefore
proposes both its previous ("remembered") list and its current list, and these are compared with the
view, which is the last list applied by any instance:

1. If there is no view yet, or the remembered list equals the view, this file is the newest. The
   whole change is applied and the current list becomes the view.
2. Otherwise the instance was behind. If its current list equals the view or a past view, it is
   only catching up and nothing is applied. If the remembered list was the view more recently
   than the current list, the differences are reported as stale. Past views are ignored if rule 3
   merged the remembered list, because the view then holds entries that only this instance can
   remove.
3. Otherwise each changed backend is considered separately. If the view already has the new value,
   there is nothing to do. If the view has the remembered value, the change is applied. If it has
   neither, the change is skipped and reported as stale.

An instance with no remembered list uses the view in its place, provided that its file has a higher
serial than the files that produced the view. If not, nothing is applied and the differences are
reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lb.registry.values import PAST_VIEWS_MAX, BackendEntry, Changed, Said, Source, View, digest_of
from lb.support.fast_dataclass import dataclass, replace

FIELDS = ("address", "weight", "backup")  # Fields that a file can change on an existing backend.

SaidByKey = Mapping[str, Said]
SaidChange = tuple[str, Said | None, Said | None]  # (key, old file entry, new file entry)


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of a merge: the changes to apply and the new view."""

    apply: tuple[SaidChange, ...]
    view: View
    stale: tuple[str, ...] = ()
    differs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Speech:
    """A file's current backend list for one upstream, its serial, and the stamp for changes."""

    says: SaidByKey
    version: int
    stamp: Changed


def judge(view: View | None, remembered: SaidByKey | None, speech: Speech) -> Judgement:
    """Merge a file's change into the view, using the rules in the module docstring."""
    says = speech.says
    if view is None:
        return take_whole(view, speech)
    if remembered is None:
        if speech.version <= view.version:
            differs = tuple(key for key, _, _ in differences(view.said, says))
            return Judgement((), view, differs=differs)
        remembered = view.said
    if remembered == view.said:
        return take_whole(view, speech)
    if says == view.said:
        return Judgement((), view)
    # A partial merge may have added entries to the view that only this file ever contained.
    if digest_of(says) in view.past and digest_of(remembered) not in view.merged:
        return _catch_up(view, remembered, says)
    return _judge_each(view, remembered, speech)


def _catch_up(view: View, remembered: SaidByKey, says: SaidByKey) -> Judgement:
    """
    Apply nothing, because other instances have already applied this change.

    If the remembered list was the view more recently than the current list, the case is ambiguous.
    An old file may have come back, which must not undo anything, or this may be a change that the
    other instances never made because they skipped a version of the file. The differences are then
    reported to the operator as stale.
    """
    latest = {digest: at for at, digest in enumerate(view.past)}
    if latest[digest_of(says)] > latest.get(digest_of(remembered), -1):
        return Judgement((), view)
    changes = differences(remembered, says)
    return Judgement((), view, stale=tuple(k for k, _, now in changes if view.said.get(k) != now))


def take_whole(view: View | None, speech: Speech) -> Judgement:
    """Make the file's list the view, and apply all differences."""
    says = speech.says
    if view is None:
        return Judgement(tuple(differences({}, says)), View(says, speech.stamp, speech.version))
    if says == view.said:
        return Judgement((), view)
    moved = view.moved(says, speech.stamp, speech.version)
    return Judgement(tuple(differences(view.said, says)), moved)


def differences(before: SaidByKey, after: SaidByKey) -> Iterator[SaidChange]:
    """Yield the changes between two lists: removals first, then the rest in file order."""
    for key, said in before.items():
        if key not in after:
            yield key, said, None
    for key, said in after.items():
        if before.get(key) != said:
            yield key, before.get(key), said


def entry_after(
    entry: BackendEntry | None, change: SaidChange, stamp: Changed
) -> BackendEntry | None:
    """
    Return the backend after one file change, or None if it no longer exists.

    Only the fields that changed in the file are written, so editing `backup` does not undo a weight
    set through the API. A file cannot remove a backend that was added through the API.
    """
    _, before, now = change
    if now is None:
        return None if entry is None or entry.source is Source.FILE else entry
    if entry is None:
        return BackendEntry(
            address=now.address,
            changed=stamp,
            name=now.name,
            weight=now.weight,
            backup=now.backup,
            source=Source.FILE,
        )
    news = {
        name: getattr(now, name)
        for name in FIELDS
        if before is None or getattr(before, name) != getattr(now, name)
    }
    return replace(entry, **news)


def _judge_each(view: View, remembered: SaidByKey, speech: Speech) -> Judgement:
    applied: list[SaidChange] = []
    stale: list[str] = []
    said = dict(view.said)
    for key, before, now in differences(remembered, speech.says):
        if said.get(key) == now:
            continue
        if said.get(key) != before:
            stale.append(key)
            continue
        applied.append((key, before, now))
        if now is None:
            del said[key]
        else:
            said[key] = now
    after = view.moved(said, speech.stamp, speech.version) if applied else view
    if said != speech.says and (applied or digest_of(remembered) in view.merged):
        merged = (*view.merged, digest_of(speech.says))[-PAST_VIEWS_MAX:]
        after = replace(after, merged=merged)
    return Judgement(tuple(applied), after, stale=tuple(stale))
