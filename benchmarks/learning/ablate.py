"""Train without each heuristic of an algorithm, and print the table of their effects.

    python benchmarks/learning/ablate.py ppo
    python benchmarks/learning/ablate.py ppo --only "action penalty" "novelty bonus"
    python benchmarks/learning/ablate.py --page

The experiments are in suite/ablations, and run one at a time. Runs that the raw file has for today's preset are
skipped, so the same command resumes, and experiments share their runs of the default. After a change of the code
alone, delete the raw file. Needs what the suite needs.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.launch import ROOT
from suite.ablation import HEADER, JOINT_HEADER, Ablation, ablations_of, algorithms, joint_rows, result_of, row
from suite.jobs import make_runs, our_version
from suite.results import Run, read

RESULTS = ROOT / "benchmarks" / "results"
PAGE = ROOT / "benchmarks" / "learning" / "heuristics.md"


def options() -> argparse.ArgumentParser:
    """Return the command line's parser."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("algorithm", nargs="?", choices=algorithms(), help="whose missing runs to make")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="these ablations, in this order")
    parser.add_argument("--results", type=Path, default=RESULTS, help="the folder of the raw files")
    parser.add_argument("--page", action="store_true", help="write the table into heuristics.md")
    return parser


def raw_file(folder: Path, algorithm: str) -> Path:
    """Return the file of an algorithm's results."""
    return folder / f"ablations-{algorithm}.jsonl"


def chosen(algorithm: str, names: Sequence[str] | None) -> list[Ablation]:
    """Return the ablations of these names, or all. Raises ValueError."""
    known = {ablation.name: ablation for ablation in ablations_of(algorithm)}
    if unknown := [name for name in names or () if name not in known]:
        raise ValueError(f"--only: {algorithm} has no ablation {unknown[0]!r}; choose from {', '.join(known)}")
    return [known[name] for name in names or known]


def missing(ablations: Sequence[Ablation], algorithm: str, results: Sequence[Run]) -> list[Run]:
    """Return the runs that have no result, each once."""
    runs: list[Run] = []
    for ablation in ablations:
        for pair in ablation.pairs(algorithm, our_version(algorithm)):
            runs += [run for run in pair if result_of(run, [*results, *runs]) is None]
    return runs


def table(folder: Path) -> str:
    """Return the table of all algorithms, in Markdown."""
    lines = [HEADER]
    for algorithm in algorithms():
        results = read(raw_file(folder, algorithm))
        lines += [row(ablation, algorithm, results) for ablation in ablations_of(algorithm)]
    return "\n".join(lines) + "\n"


def joint_table(folder: Path) -> str:
    """Return the table of the runs that lack several heuristics at once, in Markdown."""
    lines = [JOINT_HEADER]
    for algorithm in algorithms():
        lines += joint_rows(algorithm, read(folder / f"ablations-together-{algorithm}.jsonl"))
    return "\n".join(lines) + "\n"


def main() -> int:
    """Make the runs that are missing, and print or write the table."""
    args = options().parse_args()
    try:
        if args.only and not args.algorithm:
            raise ValueError(f"--only: name the algorithm before it; choose from {', '.join(algorithms())}")
        if args.algorithm:
            out = raw_file(args.results, args.algorithm)
            if code := make_runs(missing(chosen(args.algorithm, args.only), args.algorithm, read(out)), out):
                return code
        tables = {"Heuristic": table(args.results), "Variant": joint_table(args.results)}
    except (ValueError, OSError) as error:
        print(error, file=sys.stderr)
        return 2
    if args.page:
        old_tables = rf"(?m)^\| ({'|'.join(tables)}) .*\n(\|.*\n)*"
        page = re.sub(old_tables, lambda match: tables[match[1]], PAGE.read_text("utf-8"))
        PAGE.write_text(page, "utf-8")
    else:
        print("\n".join(tables.values()), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
