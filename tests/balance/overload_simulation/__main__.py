"""Search generated sites for harm from the automatic limit; see docs/design/development.md."""

import argparse
import logging
from collections.abc import Sequence
from dataclasses import fields

from balance.overload_simulation.families import OTHERS, OVERLOADS, generate
from balance.overload_simulation.run import PAGES, Figures, Run
from balance.overload_simulation.search import POOR_GOODPUT, Comparison, mean_figures, search
from balance.overload_simulation.site import Site

# The number of sites that a search generates for each family.
COUNTS = {
    "overload": 200, "stall": 60, "shared": 24, "paths": 24, "errors": 24, "relapse": 24, "healthy": 200,
    "hang": 150, "cancel": 60, "crawler": 50, "polls": 60, "nested": 60, "neighbour": 40, "broken": 40,
    "shard": 40, "flap": 40,
}  # fmt: skip


def describe_site(site: Site) -> str:
    values = {each.name: getattr(site, each.name) for each in fields(site)}
    changed = {
        name: value for name, value in values.items() if value != getattr(Site, name) and not callable(value)
    }
    changed["load"] = site.load(30) * site.slowdown(30)
    return " ".join(
        f"{name}={round(value, 2) if isinstance(value, float) else value}" for name, value in changed.items()
    )


def describe_figures(family: str, on: Figures, off: Figures) -> str:
    if family in OVERLOADS:
        return (
            f"goodput {on.goodput:.1f}, at the end {on.final_goodput:.1f}, "
            f"against {off.goodput:.1f} and {off.final_goodput:.1f}"
        )
    return f"{on.failed:.1f} % fail, against {off.failed:.1f} %"


def summarise(family: str, results: Sequence[Comparison]) -> str:
    on, off = mean_figures([each.on for each in results]), mean_figures([each.off for each in results])
    return (
        f"{family}: of {len(results)} sites, {sum(each.on.held > 0 for each in results)} held requests, "
        f"{sum(each.is_harmed for each in results)} were harmed, "
        f"and {sum(each.is_severe for each in results)} severely "
        f"(at most {max(each.loss for each in results):.1f} points); {describe_figures(family, on, off)}"
    )


def trace(site: Site) -> None:
    """Print the pages and the state of each instance in each second."""
    run = Run(site, 0, is_enabled=True)
    for second in range(1, int(site.seconds)):
        before = len(run.results)
        run.timeline.run(until=second)
        pages = [each.is_served for each in run.results[before:] if each.kind in PAGES]
        cells = [f"{second:4} s  served {sum(pages):3} of {len(pages):3}"]
        for instance in run.instances:
            watches = [each.automatic._watch for each in instance.workers if each.automatic.is_governor]
            state = [f"{each.governor.phase.name} ceiling {each.governor.ceiling_s:.1f}" for each in watches]
            cells.append(
                f"in flight {sum(instance.in_flight):4} held {instance.queue_length():4} "
                f"limit {instance.workers[0].limit:3} {''.join(state):20}"
            )
        print(" | ".join(cells))


def main() -> None:
    families = [f"  {name:10} {each.__doc__}" for name, each in (OVERLOADS | OTHERS).items()]
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="\n".join(families), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("families", nargs="*", choices=COUNTS, metavar="FAMILY", help="default: all")
    parser.add_argument("--first", type=int, default=0, help="the number of the first site")
    parser.add_argument("--count", type=int, help="the number of sites in each family")
    parser.add_argument("--trace", action="store_true", help="print the first site second by second")
    options = parser.parse_args()
    logging.disable()
    for family in options.families or COUNTS:
        if options.trace:
            trace(generate(family, options.first))
            continue
        results = list(
            search(family, range(options.first, options.first + (options.count or COUNTS[family])))
        )
        for each in results:
            if each.is_severe or (
                each.on.final_goodput < POOR_GOODPUT if family in OVERLOADS else each.is_harmed
            ):
                site = describe_site(generate(family, each.number))
                print(f"  {each.number}: {describe_figures(family, each.on, each.off)}: {site}")
        print(summarise(family, results), flush=True)


if __name__ == "__main__":
    main()
