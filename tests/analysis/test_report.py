"""The report: its verdicts on runs whose answers are known, and its page in a browser.

The browser is Debian's package `chromium`. Without it the tests of the page are skipped, unless
GALA_MPI_REQUIRE_BROWSER is set.
"""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from conftest import PATIENCE
from harness.stories import Story, make
from made_runs import episode, make_older, row, write_rank
from playwright.sync_api import Page, sync_playwright
from warm import analyse

from gala_analysis.learning_curves import curve
from gala_analysis.report import findings, learning, verdicts
from gala_analysis.report.figures import figures
from gala_analysis.report.findings import WINDOW, Findings, find
from gala_analysis.report.page import page
from gala_analysis.runs import read_run
from gala_analysis.throughput import PARTS
from gala_mpi.runs.run_folder import rank_file
from gala_mpi.settings import EnvironmentConfig, TrainConfig

STORIES = {
    "well": Story(),
    "slow": Story(ranks=6, slow={3: 2.5}),
    "drop": Story(learns=False, drifts=True, drops_at_min=dict.fromkeys(range(4), 12)),
    "slow and drop": Story(slow={1: 2.5}, drops_at_min=dict.fromkeys(range(4), 12)),
    "fast drops": Story(ranks=2, slow={0: 2.5}, drops_at_min={1: 12}),
    "lost": Story(killed_at_min={2: 10}),
    "two": Story(ranks=2, slow={1: 2}),
    "long": Story(minutes=360, rows=2160, drops_at_min=dict.fromkeys(range(4), 12)),
}


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Findings]:
    """What is found in the run of a story."""
    known: dict[str, Findings] = {}

    def of(name: str) -> Findings:
        if name not in known:
            folder = make(tmp_path_factory.mktemp("runs") / name, STORIES[name])
            known[name] = find(read_run(folder), name)
        return known[name]

    return of


@pytest.mark.extended
@pytest.mark.parametrize(
    ("story", "answer", "tone", "words"),
    [
        ("well", verdicts.learned, "good", "It learned"),
        ("drop", verdicts.learned, "bad", "It has not learned"),
        ("well", verdicts.slow, "good", "No rank is slow"),
        ("slow", verdicts.slow, "look", "Rank 3 is slow. Its updates take 1.8 times"),
        ("slow", verdicts.slow, "look", "most of that is simulators"),
        ("well", verdicts.dropped, "good", "Throughput was steady"),
        ("drop", verdicts.dropped, "look", "Throughput dropped at minute 12. From 320 steps/s to 160"),
        ("drop", verdicts.dropped, "look", "Then updates took longer: most of that is simulators, 500 ms more"),
        ("slow and drop", verdicts.slow, "look", "Rank 1 is slow"),
        ("slow and drop", verdicts.dropped, "look", "Then updates took longer: most of that is simulators, 500 ms"),
        ("fast drops", verdicts.dropped, "look", "Then updates of rank 1 took longer: most of that is simulators, 500"),
        (
            "lost",
            verdicts.dropped,
            "look",
            "Throughput dropped at minute 10. From 320 steps/s to 240. Rank 2 fell silent",
        ),
        ("well", verdicts.one_policy, "good", "The ranks are in consensus"),
        ("drop", verdicts.one_policy, "bad", "The ranks have drifted apart"),
        ("well", verdicts.wrong, "look", "No errors, and 4 warnings. The first says: the disk is slow"),
        ("two", verdicts.slow, "look", "Rank 1 is slow. Its updates take 1.5 times as long as the others'"),
        ("long", verdicts.dropped, "look", "Throughput dropped at minute 12. From "),
        ("lost", verdicts.wrong, "bad", "Rank 2 fell silent at minute 10"),
        ("lost", verdicts.wrong, "bad", "Rank 2 was out of contact with the others"),
    ],
)
def test_the_answer_is_the_known_one(
    found: Callable[[str], Findings], story: str, answer: Callable[[Findings], verdicts.Verdict], tone: str, words: str
) -> None:
    verdict = answer(found(story))
    assert words in f"{verdict.head}. {verdict.more}"
    assert verdict.tone == tone


@pytest.mark.extended
def test_a_run_without_events_went_well(found: Callable[[str], Findings]) -> None:
    well = found("well")
    assert verdicts.wrong(replace(well, events=well.events[:0])).head == "No errors or warnings were recorded"


@pytest.mark.parametrize(
    ("slow", "words"),
    [
        ({1: "simulators"}, "Then updates of rank 1 took longer: most of that is simulators, 500 ms more"),
        ({}, "Then updates took longer: most of that is exchange, 500 ms more"),
    ],
)
def test_who_waits_for_others_has_not_slowed_down(
    found: Callable[[str], Findings], slow: dict[int, str], words: str
) -> None:
    """From minute 10 on, updates of all ranks take a second rather than half of one: all but `slow` wait in it."""
    speed = found("well").speed.copy()
    late = speed["begin_s"] >= 600
    speed.loc[late, ["agent_steps", "updates", *PARTS]] /= 2
    for rank in range(4):
        speed.loc[late & (speed["rank"] == rank), slow.get(rank, "exchange")] += 0.5 * speed["updates"]
    assert words in verdicts.dropped(replace(found("well"), speed=speed)).more


@pytest.mark.parametrize(
    ("returns", "head"),
    [
        (np.zeros(5), "Too early to tell"),
        (np.full(1000, -21.0), "It has not learned"),
        (np.repeat([-21.0, 21.0], 500), "It learned"),
        (np.repeat([0.0, 9.0, 1.0], 400), "It learned, then regressed"),
        (np.repeat([5.0, 0.0], 500), "It got worse"),
        (np.tile([0.0, 10.0], 500) + np.linspace(0, 4, 1000), "It has begun to learn"),
    ],
)
def test_learning_is_told_by_returns(found: Callable[[str], Findings], returns: np.ndarray, head: str) -> None:
    assert verdicts.learned(replace(found("well"), curve=curve_of(returns))).head == head


@pytest.mark.parametrize(
    ("returns", "threshold", "words"),
    [
        (np.zeros(5), None, "takes 20 finished episodes, and the run has 5"),
        (np.full(1000, -21.0), None, "began and ended at -21."),
        (np.repeat([500.1, 500.4], 500), None, "from 500.1 to 500.4"),
        (np.repeat([0.0, 100.0, 80.0], 400), None, "It ended 20 below its peak"),
        (np.repeat([5.0, 2.0], 500), 1.0, "the final mean still meets it"),
        (np.repeat([0.0, 475.0, 474.6], 400), 475.0, "the final mean is below it, at 474.6"),
    ],
)
def test_the_reasons_agree_with_the_verdict_on_learning(
    found: Callable[[str], Findings], returns: np.ndarray, threshold: float | None, words: str
) -> None:
    run = replace(found("well"), curve=curve_of(returns), about={"reward_threshold": threshold})
    assert words in verdicts.learned(run).more


@pytest.mark.parametrize(("updates", "head"), [(1, verdicts.TOO_EARLY), (400, learning.NOT_LEARNED)])
def test_many_episodes_before_the_first_updates_are_no_failure(
    found: Callable[[str], Findings], updates: int, head: str
) -> None:
    curve = curve_of(np.full(1000, -21.0)).assign(agent_steps=2048 * updates, updates=updates)
    assert verdicts.learned(replace(found("well"), curve=curve)).head == head


@pytest.mark.extended
def test_a_drop_in_a_run_of_seconds_is_not_judged(tmp_path: Path) -> None:
    story = Story(ranks=2, minutes=0.1, episodes=40, drops_at_min={0: 0.04, 1: 0.04})
    assert verdicts.dropped(find(read_run(make(tmp_path, story)), "short")).tone == "unknown"


def test_each_answer_on_a_single_rank_can_be_read_without_its_question(tmp_path: Path) -> None:
    single = find(read_run(make(tmp_path, Story(ranks=1, minutes=0.1, episodes=40))), "single")
    assert "lag" in verdicts.slow(single).head and "one policy" in verdicts.one_policy(single).head


@pytest.mark.extended
def test_a_solver_is_named_by_its_command(tmp_path: Path) -> None:
    config = TrainConfig(environment=EnvironmentConfig(env_command="./vessel n=2"))
    story = Story(ranks=1, rows=24, episodes=40, about={"config": config.as_dict(), "env_id": "solver"})
    shown = page([find(read_run(make(tmp_path, story)), "run")])
    assert '"facts">solver ./vessel n=2' in shown and "<h2>Consensus</h2>" in shown


def curve_of(returns: np.ndarray) -> pd.DataFrame:
    """The curve of a run with an episode each second."""
    rolling = pd.Series(returns).rolling(WINDOW, min_periods=1)
    columns = {"episode_return": returns, "mean_return": rolling.mean(), "episodes_in_window": rolling.count()}
    columns |= {"provisional": False, "decisive": rolling.count() >= 20, "agent_steps": 10**9}
    return pd.DataFrame({"time_s": np.arange(len(returns), dtype=float), **columns})


def test_a_return_that_fell_and_came_back_is_told(found: Callable[[str], Findings]) -> None:
    curve = curve_of(np.repeat([0.0, 500.0, 50.0, 500.0], 200))
    verdict = verdicts.learned(replace(found("well"), curve=curve))
    assert verdict.head == "It learned" and "Meanwhile it fell back to 50, at minute 8" in verdict.more


@pytest.mark.parametrize("jump", [200, 600, 10_000])
def test_of_a_long_run_the_first_episodes_count_too(
    found: Callable[[str], Findings], jump: int, tmp_path: Path
) -> None:
    """20,000 episodes, of which the curve has 2,000."""
    recorder = write_rank(tmp_path, 0, size=1)
    for number in range(1, 20_001):
        noise = number % 3 - 1.0
        episode(recorder, float(number), number, noise + (20.0 if number > jump else -21.0), update=number)
    recorder.close()
    verdict = verdicts.learned(replace(found("well"), curve=curve(read_run(tmp_path), WINDOW)))
    assert verdict.head == "It learned" and "from -21 to 20" in verdict.more


def test_each_device_is_seen_in_a_long_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Eight GPUs, of which one idles: whatever the distance of the rows that are read."""
    monkeypatch.setattr(findings, "MOST_LOOKS", 1000)
    recorder = write_rank(tmp_path, 0, size=1)
    for number in range(1000):
        for gpu in range(8):
            device = {"device": f"GPU {gpu}".encode(), "utilisation": 0.1 if gpu == 7 else 0.9}
            row(recorder, "devices", time_s=float(number), update=number, **device)
    recorder.close()
    table = findings.looks(read_run(tmp_path), ["utilisation"])
    assert len(table) == 1000
    assert table.groupby("device")["utilisation"].mean().to_list() == pytest.approx([0.9] * 7 + [0.1], abs=1e-3)


@pytest.mark.parametrize("whole", [True, False])
def test_a_run_without_its_lease_has_ended_if_its_files_are_closed(whole: bool, tmp_path: Path) -> None:
    recorder = write_rank(tmp_path, 0, size=1)
    row(recorder, "updates", time_s=1.0, update=1)
    recorder.flush()
    if whole:
        recorder.close()
    outcome = findings.read_outcome(read_run(tmp_path))
    assert (outcome.was_killed, outcome.is_running) == (not whole, False)
    recorder.close()


@pytest.fixture(scope="module")
def browser_page() -> Iterator[Page]:
    """A page of a browser that asks for nothing outside, and has no word to say."""
    path = shutil.which("chromium")
    if path is None:
        reason = "no chromium on PATH (apt-get install chromium)"
        if os.environ.get("GALA_MPI_REQUIRE_BROWSER"):
            pytest.fail(reason)
        pytest.skip(reason)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=["--no-sandbox"])
        page = browser.new_page()
        page.set_default_timeout(PATIENCE * 100_000)
        yield page
        browser.close()


# Figures in which nothing is drawn but their axes.
EMPTY = """() => [...document.querySelectorAll("figure")].filter((figure) => {
  const kinds = ["area", "line", "dot", "rect", "raster"].map((kind) => `[aria-label=${kind}]`);
  const marks = figure.querySelectorAll(`.stage > svg > g:is(${kinds}) :is(path, rect, circle, image)`);
  return ![...marks].some((mark) => mark.getBBox().width > 0);
}).map((figure) => figure.dataset.spec)"""


@pytest.mark.slow
def test_the_page_is_whole_at_any_width(tmp_path: Path, browser_page: Page) -> None:
    """Of two runs, one with hostile names: no word on the console, no request, all figures drawn, nothing too wide."""
    hostile = "</script><script>console.error('run')</script>"
    runs = [make(tmp_path / "one", STORIES["lost"]), make(tmp_path / "two", Story(rows=60, about={"env_id": hostile}))]
    done = analyse("report", *runs, "--out", tmp_path / "page.html")
    assert done.returncode == 0, done.stderr
    assert "Rank 2 fell silent at minute 10" in done.stdout and done.stdout.endswith("page.html\n")
    assert (tmp_path / "page.html").stat().st_size < 10**6
    said, asked = [], []
    browser_page.on("console", lambda message: said.append(message.text))
    browser_page.on("pageerror", lambda error: said.append(str(error)))
    browser_page.on("request", lambda request: asked.append(request.url))
    for width in (360, 1200):
        browser_page.set_viewport_size({"width": width, "height": 800})
        browser_page.goto((tmp_path / "page.html").as_uri())
        figures = browser_page.locator("figure")
        browser_page.locator("figure .stage > svg").last.wait_for()
        assert figures.count() == browser_page.locator("figure .stage > svg").count() > 20
        assert browser_page.evaluate(EMPTY) == []
        assert browser_page.evaluate("document.documentElement.scrollWidth") == width
    assert browser_page.locator("table").get_by_text(hostile).count()
    assert browser_page.locator("table").get_by_text("the disk is slow \N{SNAIL}").count() == 2
    assert browser_page.locator("figure[data-spec=memory-resident_bytes]").count() == 1
    assert not said
    assert {url.partition(":")[0] for url in asked} <= {"file", "data"}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run with its report."""
    folder = make(tmp_path_factory.mktemp("reported") / "run", Story(rows=60))
    assert analyse("report", folder).returncode == 0
    return folder


@pytest.mark.not_in_ci
def test_a_part_of_the_time_is_shown_in_all_figures(run: Path, browser_page: Page) -> None:
    browser_page.set_viewport_size({"width": 1200, "height": 800})
    browser_page.goto((run / "report.html").as_uri())
    stage, other = (browser_page.locator(f"figure[data-spec={name}] .stage") for name in ("speed", "radius"))
    ticks = other.inner_text()
    stage.focus()
    browser_page.keyboard.press("ArrowRight")
    assert "all ranks 80" in (stage.get_attribute("aria-valuetext") or "")
    browser_page.keyboard.press("+")
    assert other.inner_text() != ticks
    browser_page.get_by_role("button", name="Show the whole run").click()
    assert other.inner_text() == ticks


def test_a_mouse_reads_values_enlarges_a_part_and_hides_lines(run: Path, browser_page: Page) -> None:
    browser_page.set_viewport_size({"width": 1200, "height": 800})
    browser_page.goto((run / "report.html").as_uri())
    speed, radius, edges = (
        browser_page.locator(f"figure[data-spec={name}]") for name in ("speed", "radius", "edges-0")
    )
    ticks = radius.locator("[aria-label='x-axis tick label'] text")
    stage = speed.locator(".stage")
    width = stage.evaluate("stage => stage.clientWidth")

    def point(minute: float) -> None:
        """Of the 20 that lie between the margins."""
        stage.hover(position={"x": 52 + (width - 70) * minute / 20, "y": 100})

    point(10)
    assert speed.locator(".value").inner_text() == "80"
    assert radius.locator(".cursor.on text").text_content() == speed.locator(".cursor.on text").text_content()
    assert float(ticks.last.text_content() or "") == 20
    browser_page.mouse.down()
    point(15)
    browser_page.mouse.up()
    shown = [float(text) for text in ticks.all_text_contents()]
    assert len(shown) > 2 and 9.9 < shown[0] < 11 and 14 < shown[-1] < 15.1
    lines, name = speed.locator("[aria-label=line] path"), speed.get_by_role("button", name="all ranks")
    assert lines.count() == 1
    name.click()
    assert lines.count() == 0
    name.click()
    assert lines.count() == 1
    edges.locator("[aria-label=rect] rect").first.hover()
    edges.get_by_text("median staleness (updates): 1").wait_for()


def test_the_seams_of_a_run_are_drawn(tmp_path: Path, browser_page: Page) -> None:
    """Of 2 ranks that make 8 steps a second each, and went on from second 50."""
    resumed = {"time_s": 50.0, "agent_steps": 400, "updates": [50, 50], "update": 50, "size": 2}
    for segment, rank in itertools.product(range(2), range(2)):
        about = {"config": TrainConfig().as_dict(), **({"resumed": resumed} if segment else {})}
        recorder = write_rank(tmp_path, rank, segment=segment, **about)
        for number in range(1 + 50 * segment, 61 + 40 * segment):
            for table in ("updates", "profile"):
                steps = {"agent_steps": 8 * number} if table == "updates" else {}
                row(recorder, table, time_s=float(number), update=number, **steps)
            episode(recorder, float(number), 8 * number, 1.0, update=number)
        recorder.close()
    found = find(read_run(tmp_path), "run")
    names = {"learning-steps": 0.8, "learning-time": 50, "speed": 50}
    for group in ("", "gossip"):
        drawn = figures([replace(found, group=group)])
        assert {name: drawn[name]["series"][0]["seams"] for name in names} == {name: [x] for name, x in names.items()}
    (tmp_path / "page.html").write_text(page([found]), "utf-8")
    browser_page.goto((tmp_path / "page.html").as_uri())
    for name in names:
        browser_page.locator(f"figure[data-spec={name}] [aria-label=rule] line").wait_for(state="attached")
    assert browser_page.get_by_text("Dotted lines mark where a run was resumed").count() == 2


# The contrast to the page of what is written and drawn, as WCAG has it; the least of all.
CONTRAST = """() => {
  const light = (colour) => {
    const [r, g, b] = colour.match(/[\\d.]+/g).map((part) => part / 255)
      .map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
  };
  const paper = light(getComputedStyle(document.body).backgroundColor);
  const colours = [...document.querySelectorAll("figure text, figcaption, td, dd")].map((one) => {
    const style = getComputedStyle(one);
    return light(one.matches("text") ? style.fill : style.color);
  });
  return [paper, Math.min(...colours.map((ink) => Math.max(ink / paper, paper / ink)))];
}"""


def test_the_page_can_be_read_in_the_dark_and_on_paper(run: Path, browser_page: Page) -> None:
    # As wide as A4 within its margins, at 96 pixels an inch.
    browser_page.set_viewport_size({"width": 680, "height": 900})
    browser_page.emulate_media(color_scheme="dark")
    browser_page.goto((run / "report.html").as_uri())
    browser_page.locator("figure .stage > svg").last.wait_for()
    paper, contrast = browser_page.evaluate(CONTRAST)
    assert paper < 0.1 and contrast > 4.5
    browser_page.emulate_media(media="print")
    browser_page.evaluate("dispatchEvent(new Event('beforeprint'))")
    paper, contrast = browser_page.evaluate(CONTRAST)
    assert paper > 1 and contrast > 4.5
    assert browser_page.evaluate("document.documentElement.scrollWidth") <= 680
    assert (
        not browser_page.locator("nav").is_visible() and browser_page.locator("figure .stage > svg").last.is_visible()
    )
    assert browser_page.pdf(format="A4").startswith(b"%PDF")
    browser_page.emulate_media(media="screen", color_scheme="light")


@pytest.mark.extended
def test_a_run_that_an_older_version_began_has_all_that_the_newer_recorded(tmp_path: Path) -> None:
    resumed = {"time_s": 10.0, "agent_steps": 80, "updates": [10, 10], "update": 10, "size": 2}
    for segment in range(2):
        for rank in range(2):
            about = {"config": TrainConfig().as_dict(), **({"resumed": resumed} if segment else {})}
            recorder = write_rank(tmp_path, rank, segment=segment, **about)
            for number in range(1 + 10 * segment, 11 + 10 * segment):
                when = {"time_s": float(number), "update": number}
                row(recorder, "updates", **when, entropy=1.0, dead_units=0.25)
                row(recorder, "memory", **when, resident_bytes=10**9, host_swap_bytes=10**8)
            recorder.close()
            if not segment:
                make_older(rank_file(tmp_path, rank))
    found = find(read_run(tmp_path), "run")
    for name, value in (("resident_bytes", 1e9), ("host_swap_bytes", 1e8)):
        assert (found.signals["memory"][name]["middle"] == value).all()
    entropy, dead = (found.signals["updates"][name] for name in ("entropy", "dead_units"))
    assert entropy["time_s"].min() < 10 < dead["time_s"].min() and (dead["middle"] == 0.25).all()
    shown = page([found])
    assert "share of hidden units" in shown and '<th scope="row">node hours</th>' in shown
    # Its first start did not measure any.
    assert "joules" not in shown


@pytest.mark.extended
def test_the_page_goes_to_the_folder_that_other_results_go_to(tmp_path: Path) -> None:
    write_rank(tmp_path / "run", 0, size=1, config=TrainConfig().as_dict()).close()
    for command in ("report", "learning-curves"):
        done = analyse(command, tmp_path / "run", "--out", tmp_path / "figures")
        assert done.returncode == 0, done.stderr
    assert {path.name for path in (tmp_path / "figures").iterdir()} == {
        *("report.html", "learning-curve.png", "learning-curve.csv")
    }


def test_a_run_that_has_just_begun_has_a_page(tmp_path: Path) -> None:
    for rank in range(2):
        write_rank(tmp_path / "run", rank, config=TrainConfig().as_dict()).close()
    done = analyse("report", tmp_path / "run")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("Too early to tell") == 4 and (tmp_path / "run" / "report.html").is_file()


def test_a_group_counts_its_runs_without_an_episode(found):
    run = replace(found("two"), group="gossip")
    series = figures([run, replace(run, curve=run.curve[:0])])["learning-steps"]["series"]
    assert [one["name"] for one in series] == ["gossip: 1 to 2 runs"]
