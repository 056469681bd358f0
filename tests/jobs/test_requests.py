"""A resubmitted job asks for what its predecessor did, and a member's line is read as a shell would."""

import shlex
import subprocess

import pytest
from array_members import PRINTS_ARGUMENTS, run_member
from conftest import ROOT, finish
from job_scripts import LSF, SLURM, command, pbs, stand_ins, start

LINES = [
    "--seed 1   # baseline",
    "--seed 2\t#Anna's setting",
    r'--env-kwargs "g=\"9\""',
    r"""--a 'x # y' "#" \#z b#c '' "\\ \n" '\' d\ e"f"'g' é $HOME * `id` """,
    '--greedy # "a',
]


def told_of_its_limit(folder, script, given):
    environment = stand_ins(folder)
    command(environment, "mpirun", f"{PRINTS_ARGUMENTS}\nkill -USR1 $PPID\nexec sleep 60")
    ended = finish(start(folder, script=script, environment=environment, given=given), 60)
    assert ended.returncode == 75, ended
    return ended.stdout


def next_options(folder, variables, facts, refused="none"):
    """The options of sbatch that these variables and this answer of scontrol lead to."""
    script = f"""set -euo pipefail; source {ROOT}/jobs/scheduler.sh
        say() {{ :; }}; scontrol() {{ echo "{facts}"; }}
        sbatch() {{ [[ "$*" != *{refused}* ]] && printf '%s\\n' "$@"; }}
        scheduler=slurm job=7 name=n out=o idle=0 held=0 older=0 idle_at=0 array=""
        note_resources; resubmit"""
    given = {"PATH": "/usr/bin:/bin"} | {f"SLURM_{name}": value for name, value in variables.items()}
    words = subprocess.check_output(["bash", "-c", script], cwd=folder, env=given, text=True, timeout=60).split()
    return " ".join(words[1 : words.index("--job-name=n")])


@pytest.mark.parametrize(
    ("variables", "facts", "options"),
    [
        ({"TRES_PER_TASK": "cpu=2,gres/gpu=1"}, "", "--gpus-per-task=1"),
        ({"TRES_PER_TASK": "cpu:2,gres/gpu:a100:2"}, "", "--gpus-per-task=a100:2"),
        ({"TRES_PER_TASK": "gres/gpu:a100=1,gres/gpu:v100=2,cpu=2"}, "", "--gpus-per-task=a100:1,v100:2"),
        ({"TRES_PER_TASK": "cpu=2,gres/gpumem=4"}, "Features=(null) Socks/Node=*", ""),
        ({}, "MinMemoryNode=0", "--mem=0"),
        ({"MEM_PER_GPU": "512"}, "MinMemoryNode=0", "--mem-per-gpu=512"),
        ({}, "MinMemoryNode=0 MemPerTres=gres/gpu:512", ""),
        ({}, "TresPerNode=gres:gpu:a100:2", "--gres=gpu:a100:2"),
        ({"GPUS_PER_NODE": "1"}, "TresPerNode=gres/gpu:1", "--gpus-per-node=1"),
        ({"GPUS_PER_NODE": "1"}, "TresPerNode=gres/gpu:1,gres/ssd=9G", "--gpus-per-node=1 --gres=ssd:9G"),
        ({"GPUS_PER_SOCKET": "1"}, "Socks/Node=2", "--gpus-per-socket=1 --sockets-per-node=2"),
        ({"NTASKS_PER_GPU": "4", "CPUS_PER_GPU": "8"}, "CPUs/Task=1", "--ntasks-per-gpu=4 --cpus-per-gpu=8"),
        ({}, "Features=[a100|h100]&ib", "--constraint=[a100|h100]&ib"),
    ],
)
def test_slurm_gets_the_same_requests_again(variables, facts, options, tmp_path):
    assert next_options(tmp_path, variables, facts) == options


@pytest.mark.parametrize("refused", ["--mem=0", "--gres=gpu:1", "--constraint=ib"])
def test_a_refused_request_takes_no_other_along(refused, tmp_path):
    options = next_options(tmp_path, {}, "MinMemoryNode=0 TresPerNode=gres/gpu:1 Features=ib", refused)
    assert {*options.split()} == {"--mem=0", "--gres=gpu:1", "--constraint=ib"} - {refused}


def test_the_gpus_of_a_task_outlast_the_launch(tmp_path):
    command(tmp_path, "sbatch", PRINTS_ARGUMENTS)
    given = SLURM | {"GALA_MPI_AGAIN": "resubmit", "SLURM_TRES_PER_TASK": "cpu=1,gres/gpu=1"}
    assert "<--gpus-per-task=1>" in told_of_its_limit(tmp_path, "train.sbatch", given)


@pytest.mark.extended
@pytest.mark.parametrize(("job", "asked"), [("9.server", "9.server"), ("9[3].server", "9[].server")])
def test_pbs_gets_the_requests_of_the_command_line_again(job, asked, tmp_path):
    wrapped = "-J 1-4 -l select=2:ncpus=8:mem=6\n\t4gb -V -lwalltime=1:00:00 -A my lab -v A,\n\tB -q long train.pbs"
    command(tmp_path, "qstat", f'[ "$2" = "{asked}" ] && echo "    Submit_arguments = {wrapped}\n    project = x"')
    command(tmp_path, "qsub", PRINTS_ARGUMENTS)
    said = told_of_its_limit(tmp_path, "train.pbs", pbs(tmp_path) | {"PBS_JOBID": job})
    assert "\n<-l><select=2:ncpus=8:mem=64gb><-l><walltime=1:00:00><-A><my lab><-q><long><-v>" in said


def test_lsf_says_what_a_resubmission_leaves_behind(tmp_path):
    command(tmp_path, "bsub", "")
    assert "bsub's command line" in told_of_its_limit(tmp_path, "train.lsf", LSF | {"GALA_MPI_AGAIN": "resubmit"})


@pytest.mark.extended
@pytest.mark.parametrize("line", LINES)
def test_a_members_line_has_the_quotes_and_comments_of_a_shell(line, tmp_path):
    # Unlike a shell, shlex also begins a comment within a word.
    words = shlex.split(line, comments="b#c" not in line)
    ended = run_member(tmp_path, line.encode(), 1)
    assert "/1>" + "".join(f"<{word}>" for word in words) + "\n" in ended.stdout, ended


def test_a_value_may_begin_with_a_hash_and_a_comment_may_have_any_encoding(tmp_path):
    ended = run_member(tmp_path, "--preset #1 # Jörg's".encode("latin-1"), 1)
    assert "/1><--preset><#1>\n" in ended.stdout, ended


def test_a_continued_line_is_refused(tmp_path):
    ended = run_member(tmp_path, b"--seed 1 \\\n  --env Pendulum-v1\n", 1)
    assert ended.returncode == 2 and "one line" in ended.stderr


def test_a_comment_does_not_reach_the_next_pbs_job(tmp_path):
    (tmp_path / "members").write_text("--seed 2 # Anna's\n")
    command(tmp_path, "qsub", 'echo "next: $GALA_MPI_ARGS."')
    given = pbs(tmp_path) | {"PBS_ARRAY_INDEX": "1", "GALA_MPI_MEMBERS": str(tmp_path / "members")}
    said = told_of_its_limit(tmp_path, "train.pbs", given)
    assert "<--seed><2>\n" in said and "next:  --seed 2 ." in said
