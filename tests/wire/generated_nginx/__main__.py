"""Runs many seeds, prints the smallest form of some failures, and counts the verdicts."""

import argparse
import gc
import logging
import re
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from wire.generated_nginx.lab import open_lab
from wire.generated_nginx.search import Finding, compare_seed, shrink
from wire.generated_nginx.verdicts import OPENED


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=int, nargs="*", help="seeds to run instead of a range")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1000, help="the number of configs")
    parser.add_argument("--show", type=int, default=5, help="the number of failures to shrink and print")
    parser.add_argument("--only", default="", help="an expression for the kinds of failure to print")
    parser.add_argument("--brief", action="store_true", help="print no translations")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    gc.set_threshold(100_000)  # The default spends a tenth of the time on collections.
    totals: Counter[str] = Counter()
    kinds: Counter[str] = Counter()
    failures: dict[str, dict[int, Finding]] = {}
    with TemporaryDirectory() as directory, open_lab(Path(directory)) as lab:
        for seed in options.seeds or range(options.first, options.first + options.count):
            try:
                findings = compare_seed(lab, seed)
            except Exception as error:
                error.add_note(f"The seed is {seed}.")
                raise
            totals["configs"] += 1
            totals["configs with a closed route"] += findings[0].imported.closes_routes
            totals["requests"] += len({each.request for each in findings})
            kinds.update(kind for _, kind in {(each.request, each.verdict.kind) for each in findings})
            for each in findings:
                if each.verdict.fails:
                    failures.setdefault(each.signature, {}).setdefault(seed, each)
        ranked = sorted(failures.items(), key=lambda each: (not each[0].startswith(OPENED), -len(each[1])))
        for by_seed in [each for kind, each in ranked if re.search(options.only, kind)][: options.show]:
            seed = min(by_seed, key=lambda each: len(by_seed[each].config))
            print(f"Seed {seed}: {shrink(lab, by_seed[seed]).describe(with_translation=not options.brief)}")
    for signature, by_seed in ranked:
        print(f"{signature}: {len(by_seed)} configs, such as", *list(by_seed)[:5])
    for name, count in [*totals.items(), *kinds.most_common()]:
        print(f"{count:8} {name}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
