"""Write the results of learning from their raw files into the README and the manual, and draw their figures.

    python benchmarks/learning/publish.py

A page asks for a table or a figure by a comment such as `<!-- generated: headline -->`. The table below that comment,
or the figure directly after it, is replaced by what `GENERATED` makes under that name. The text around them stays as
it is, so read each page that changes.

To add a learning benchmark, write a TOML list in suite/lists, whose keys suite/grids.py explains. Its raw file has the
same name in benchmarks/results, and its table is a function that `GENERATED` names. Any other figure needs a script in
benchmarks/, its raw file, and its command on one page. Remove a raw file with the last page that cites it.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.launch import ROOT
from suite.tables import budgets, games, guides, plants, processes, scores, speed, studies, times
from suite.tables.common import markdown, raw_file
from suite.tables.curves import draw_sweep
from suite.tables.scores import AUTO, CONTINUOUS, PEER_DROQ, PEER_PPO, PEER_SAC, Side

DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md")), *sorted((ROOT / "benchmarks").rglob("*.md"))]
MARKED = re.compile(
    r"(?P<comment><!-- generated: (?P<name>[^>]+?) -->(?:\n\n)?)"
    r"(?:\|.*(?:\n\|.*)*|-?\d+\.\d+(?: to -?\d+\.\d+)?)?"
)


def headline() -> str:
    """Return the README's table."""
    pong = "; ".join(steps for _, steps, _ in studies.pong_rows())
    rows = [
        *(
            [f"[Training return on {game}](docs/atari.md#scores), 10 M steps on 8 ranks", *studies.default_race(game)]
            for game in studies.default_returns()
        ),
        *(
            [
                f"[Score on {game} after 5 M steps](docs/paper.md#results), with the paper's method on 4 ranks",
                *studies.paper_race(game),
            ]
            for game in ("Pong", "Breakout")
        ),
        ["[Steps to a return of 15 on Pong](docs/atari.md#scores), with the default on 32 ranks", pong, ""],
        [
            "[Seconds to a return of 4.5 on MinAtar Breakout](docs/results/gossip.md#throughput) with 16 ranks, "
            "one of them half as fast",
            *games.uneven_steps_race(),
        ],
    ]
    return markdown(["Measurement", "gala-mpi", "Compared with"], rows)


GENERATED: dict[str, Callable[[], str]] = {
    "headline": headline,
    "auto": scores.auto_table,
    "held out": scores.held_out_table,
    "relay, one group": partial(Side("suite-relay", "relayed", 32, 0.5).score_range, "gantry"),
    "relay, four groups": partial(Side("suite-relay", "4 nodes", 32, 0.5).score_range, "gantry"),
    "no relay": partial(Side("suite-relay", "plain", 32, 0.5).score_range, "gantry"),
    "model-based, ranks": scores.model_based_ranks_table,
    "PPO, continuous": partial(AUTO.iqm, CONTINUOUS),
    "best of all peers": partial(scores.best_of, PEER_PPO, PEER_SAC, PEER_DROQ),
    "time": times.time_table,
    "plants": lambda: plants.plants_table(raw_file("plants")),
    "margins, stress": processes.stress_table,
    "margins, zone": processes.zone_table,
    "pendulum": processes.pendulum_table,
    "meshes": guides.meshes_table,
    "each algorithm": budgets.algorithms_table,
    "four times": budgets.long_table,
    "imagined steps": guides.imagination_lead,
    "Pong, wall time": partial(speed.wall_time_lead, "pong", "sb3"),
    "Pendulum, wall time": partial(speed.wall_time_lead, "pendulum", "rltools"),
    "memory": speed.memory_table,
    "kill and resume": speed.resume_table,
    "lost ranks": speed.lost_ranks_table,
    "history": guides.history_table,
    "disturbances": guides.disturbances_table,
    "topologies": guides.topologies_table,
    "the default on Atari": lambda: studies.study_results("atari-default").table,
    "the default beside others": studies.default_table,
    "share of CleanRL's PPO": studies.mean_share_of_ppo,
    "the paper's method on Atari": lambda: studies.study_results("atari-paper").table,
    "Pong": studies.pong_table,
    "rates": games.rates_table,
    "rates of the paper's method": games.paper_rates_table,
    "uneven steps": games.uneven_steps_table,
    "time to a level": games.time_to_level_table,
    "epsilon-ball": games.epsilon_ball_table,
}


def current(text: str) -> str:
    """Return the text of a page, with all that it asks for made anew. Raises ValueError for an unknown name."""

    def renewed(match: re.Match[str]) -> str:
        if match["name"] not in GENERATED:
            raise ValueError(f"nothing is generated as {match['name']!r}; choose from {'; '.join(GENERATED)}")
        return match["comment"] + GENERATED[match["name"]]()

    return MARKED.sub(renewed, text)


def main() -> None:
    """Run the command. The exit code is 2 if a page asks for something unknown."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    plants.draw_plants(raw_file("plants"), ROOT / "docs" / "figures" / "plants.svg")
    draw_sweep(raw_file("paper-rates"), ROOT / "docs" / "figures" / "rates.svg", "learning_rate")
    (DOCS / "figures" / "atari-paper.svg").write_bytes(studies.study_results("atari-paper").curves)
    for page in PAGES:
        before = page.read_text("utf-8")
        try:
            text = current(before)
        except ValueError as error:
            parser.exit(2, f"error: {page}: {error}\n")
        if text != before:
            page.write_text(text, "utf-8")
            print(f"{page}: its results have changed; see whether its text still holds")


if __name__ == "__main__":
    main()
