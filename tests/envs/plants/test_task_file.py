"""Task files and their series are read as people save them, and each mistake gets its cause and a remedy."""

import pytest
from toy_plant import play, task_fixture  # noqa: F401

from gala_mpi.envs.plants.csv_file import CsvFile
from gala_mpi.envs.plants.plant import Timing
from gala_mpi.errors import ConfigError

RAMP = "time,outflow,price\n0,0,10\n20,2,30\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_other_spellings_give_the_same_task(task, encoding):
    plain = task(period="60", duration="3600", solver_step="25", random='{ "tank.level_start" = [1, 2] }')
    tail = '# Füllstand\n[Random]\ntank.level_start = ["1", 2.0]\n[toy]\nfolder = ".\\\\"\n'
    keys = {"Solver-Step": "25", "observe": '"level"', "toy": None, "format": "1"}
    other = task(period='"1 min"', duration='"1h"', tail=tail, encoding=encoding, **keys)
    assert other.digests == plain.digests
    assert other.file.timing == Timing(60, 60, 0, 3)


def test_times_are_divided_despite_rounding(task):
    assert task(period="0.3", duration="0.9", solver_step="0.1", warm_up="2.1").file.timing == Timing(0.3, 3, 7, 3)


MISTAKES = [
    ({"format": "2", "later": "1"}, "upgrade gala-mpi"),
    ({"period": "0,5"}, "not valid TOML.*period = 0,5"),
    ({"period": None}, "period is missing"),
    ({"period": "nan"}, "finite"),
    ({"period": "-1"}, "above 0"),
    ({"period": "1e-300"}, "check their units"),
    ({"duration": "5"}, "multiple of the period, such as 6"),
    ({"rewards": '"1"'}, "did you mean reward"),
    ({"reward": None, "tail": '[random]\nreward = "1"'}, "move it above"),
    ({"tail": "[learner]\nepochs = 1"}, "--preset"),
    ({"toy": None}, "must name one plant"),
    ({"toy": '"gone"'}, "does not exist"),
    ({"observe": "[]"}, "list of signals"),
    ({"observe": '["level", "level"]'}, "twice"),
    ({"observe": '["Level"]'}, "no signal Level; did you mean level"),
    ({"observe": '["level_start"]'}, "did you mean tank.level_start"),
    ({"observe": '["label"]'}, "no signal label"),
    ({"observe": '["level(+2)"]'}, "future"),
    ({"observe": '["outflow(+2)"]', "csv": RAMP.replace("outflow", "Outflow")}, "future.*did you mean Outflow"),
    ({"tail": "[toy]\nfolder = '.'"}, r"toy is both a key and a section; move its path into \[toy\]"),
    ({"observe": '["level(-3)"]'}, r"whole periods back, as in level\(-2\)"),
    ({"reward": '"level +"'}, "reward 'level \\+': expected"),
    ({"reward": '"Füll"', "encoding": "cp1252"}, "UTF-8"),
    ({"failure_reward": '"low"'}, "failure_reward must be a finite number"),
    ({"actions": None}, "no actions"),
    ({"actions": "{ inflow = [1, 0] }"}, "low below high"),
    ({"actions": "{ inflow = [0, inf] }"}, "finite"),
    ({"actions": "{ inflow = [0, 11] }"}, r"limits of \[-10, 10\] m/s"),
    ({"actions": "{ infow = [0, 1] }"}, "did you mean inflow"),
    ({"actions": "{ tank.level_start = [0, 1] }"}, "only inputs can change"),
    ({"random": "{ level = [0, 1] }"}, "cannot be set"),
    ({"random": "{ gear = [0, 1.5] }"}, "whole number"),
    ({"random": "{ gear = [0, 1] }", "parameters": "{ gear = 1 }"}, "keep one"),
    ({"parameters": "{ label = 1 }"}, "a text"),
    ({"parameters": "{ gear = [1, 2] }"}, r"belongs in \[random\]"),
    ({"set_points": "{ level = 1 }"}, "already a signal"),
    ({"csv": "time,other\n0,1\n9,1"}, "none of the columns other"),
    ({"csv": "time,level\n0,1\n9,1"}, "both a column and a variable"),
    ({"csv": "time,inflow\n0,1\n9,1"}, "also a column"),
    ({"csv": RAMP, "observe": '["price(+15)"]'}, "covers 20 s.*needs 21 s"),
    ({"csv": RAMP, "series": '{ file = "data.csv", evaluation_start = [0, 15] }'}, r"within \[0, 14\]"),
    ({"csv": "hour,outflow\n0,1\n9,1"}, "column named time"),
    ({"csv": "time [weeks],outflow\n0,1\n9,1"}, "the time's unit"),
    ({"csv": "time,outflow\n0,1\n9,"}, "line 3: outflow is empty"),
    ({"csv": "time,outflow\n0,1\n9,NaN"}, "line 3: outflow is 'NaN'"),
    ({"csv": "time,outflow\n0,1\n9,1,5"}, "line 3 has 3 values"),
    ({"csv": 'time,outflow\n0,"1\n9,1'}, "quotes"),
    ({"csv": "time,outflow\n9,1\n0,1"}, "line 3.*goes back"),
    ({"csv": "time,outflow,outflow\n0,1,1\n9,1,1"}, "2 columns"),
    ({"csv": "time;outflow\n0;1,234\n9;1"}, "line 2: 1,234 is ambiguous"),
    ({"csv": "time;outflow\n0;1.234\n9;1"}, "line 2: 1.234 is ambiguous"),
    ({"csv": "time;outflow\n0;1,5\n9;1.5"}, "line 3"),
    ({"csv": "date,outflow\n01/02/2024,1\n02/02/2024,1"}, "line 2: cannot read the time"),
    ({"csv": "date,outflow\n45321,1\n45399,1"}, "name its unit"),
    ({"csv": "time," + "(" * 60_000 + "\n0,1\n9,1"}, "none of the columns"),
    ({"csv": b"PK\3\4\0\0"}, "not a text file"),
]


def test_mistakes_are_explained_in_one_line(task):
    for keys, phrase in MISTAKES:
        with pytest.raises(ConfigError, match=f"^--env: .*task.toml: .*{phrase}[^\n]*$"):
            task(**keys)


def test_series_as_spreadsheets_and_loggers_save_them(tmp_path):
    files = [
        b"time,T\n0,-1.5\n3600,1200",
        b'\xef\xbb\xbf"Time [h]", "T (\xc2\xb0C)",\r\n\r\n0, -1.5,\r\n1,"1,200",\r\n,,\r\n',
        b"sep=;\nTime series;;\n\ntime_min;T [\xb0C];note\n0;-1,5;cold, wet\n# pause\n60;1.200;\n",
        "T\ttime\r\u22121.5\t0\r1 200\t3.6e3\r".encode("utf-16"),
        b"Date;T\n01.02.2024 23:30;-1,5\n2024/02/02 00:30;1200",
        b"# time   T\n   0  -1.5\n3600  1200  \n",
        b",timestamp,T\n0,2024-03-31T01:30+01:00,-1.5\n1,2024-03-31 03:30:00+02:00,1200\n",
    ]
    for content in files:
        (tmp_path / "a.csv").write_bytes(content)
        file = CsvFile(tmp_path / "a.csv")
        assert (file.times_s(), file.column("T")) == ([0, 3600], [-1.5, 1200]), content
        assert file.units["T"] in ("", "°C")


def test_a_header_may_name_elements_and_units(tmp_path):
    (tmp_path / "a.csv").write_text("time,u[1],u[2] [kg/s],x [1],der(y)\n0,1,1,1,1\n1,1,1,1,1")
    assert CsvFile(tmp_path / "a.csv").units == {"u[1]": "", "u[2]": "kg/s", "x": "1", "der(y)": ""}


def test_the_decimal_mark_can_be_stated(task):
    series = '{ file = "data.csv", decimal = "," }'
    assert play(task("time;x\n0;1,234\n9;1", series=series, observe='"x"'), [])[0] == [[1.234]]


def test_inputs_left_alone_and_other_units_are_warned_of(task):
    warnings = " ".join(task("time,outflow [l/s]\n0,0\n9,0").warnings())
    assert "gear stays at 1" in warnings
    assert "l/s, but the plant takes m/s" in warnings
    assert not list(task(RAMP, parameters="{ gear = 2 }").warnings())


def test_digests_tell_which_part_has_changed(task):
    first = task(RAMP).digests

    def changed(*args, **keys):
        return [part for part, digest in task(*args, **keys).digests.items() if digest != first[part]]

    assert changed(RAMP.replace(",", ";"), reward='"- level" # the same') == []
    assert changed(RAMP.replace("20,2", "20,3")) == ["series"]
    assert changed(RAMP, reward='"level"') == ["task"]
    assert changed(RAMP, series='{ file = "data.csv", interpolation = "hold" }') == ["series"]
