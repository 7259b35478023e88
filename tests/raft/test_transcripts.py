"""Every transcript matches the actual behavior, line for line."""

from pathlib import Path

import pytest

from raft.transcripts import TRANSCRIPTS, play, read_blocks, write_blocks


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript_matches_actual_behavior(path: Path) -> None:
    for expected, real in zip(blocks := read_blocks(path.read_text()), play(blocks), strict=True):
        commands = "; ".join(expected.commands)
        assert real.outcome == expected.outcome, f"{path.name}:{expected.line}: {commands}"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript_is_in_canonical_format(path: Path) -> None:
    text = path.read_text()

    assert write_blocks(read_blocks(text)) == text


def test_no_transcript_is_empty() -> None:
    assert len(TRANSCRIPTS) > 30
    for path in TRANSCRIPTS:
        blocks = read_blocks(path.read_text())
        assert any(block.outcome for block in blocks), path.name
