"""Turns tables, lists and files of commands into commands, as `grid submit --dry-run` shows."""

from __future__ import annotations

import shlex

import pytest

from tests.cli.conftest import Grid, error_line

pytestmark = pytest.mark.slow


TABLE = 'id,file\ns1,"in/a, b.fq"\ns2,in/größe.fq\n'


def dry(grid: Grid, line: str, data: str | bytes = TABLE):
    """Run a command line without a grid. `data` is the content of the file `t`."""
    (grid.folder / "t").write_bytes(data.encode() if isinstance(data, str) else data)
    return grid._here("submit", "--dry-run", *shlex.split(line))


def commands(grid: Grid, line: str, data: str | bytes = TABLE) -> list[str]:
    done = dry(grid, line, data)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    "data",
    [
        TABLE,
        "\ufeff" + TABLE.replace("\n", "\r\n").rstrip(),
        "\r" + TABLE.replace("\n", "\r"),
        "id;file;\ns1;in/a, b.fq;\n;;\ns2;in/größe.fq;\n",
        '"id", "file"\n"s1", "in/a, b.fq"\n\ns2, in/größe.fq\n',
        "sep=|\nid|file\ns1|in/a, b.fq\ns2|in/größe.fq\n",
        "Samples of May\n\n" + TABLE,
        '"Samples, May",\nBy Ann,\n,\n' + TABLE,
        "Samples\nid;file\ns1;in/a, b.fq\ns2;in/größe.fq\n",
        "id\tfile\r\ns1\tin/a, b.fq\r\ns2\tin/größe.fq\r\n".encode("utf-16"),
    ],
)
def test_table_is_read_as_spreadsheets_save_it(grid, data):
    assert commands(grid, "--each-row t x {id} {file/.} {2//} {}", data) == [
        "x s1 'a, b' in s1 'in/a, b.fq'",
        "x s2 'größe' in s2 'in/größe.fq'",
    ]


@pytest.mark.parametrize(
    ("data", "text"),
    [
        ('a,b\n"1\n1",2\n\n3\n', "line 5: this row has 1 column, but the first has 2"),
        ("\n,\n", "line 1: the table is empty"),
        ("a,b\n", "line 1: no row follows"),
        ("\na,b,a \n1,2,3\n", "line 2: two columns have the heading 'a'"),
        ('a,b\n1,2\n"3,4\n5,6\n', "line 3: this row is not valid CSV"),
    ],
)
def test_bad_table_is_refused_with_its_line(grid, data, text):
    done = dry(grid, "--each-row t echo", data)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"--each-row t, {text}" in error_line(done)


@pytest.mark.parametrize("data", [b"PK\3\4\0\0", "a\n東京、大阪\n".encode("shift-jis")])
def test_table_that_fits_no_encoding_is_refused(grid, data):
    done = dry(grid, "--each-row t echo", data)
    assert (done.returncode, done.stdout) == (2, "")
    assert "--each-row t: this is not text in UTF-8" in error_line(done)


def test_table_from_excel_is_read_with_a_warning(grid):
    data = "a\ngröße\n".encode("cp1252") + "Zoë\n".encode()
    done = dry(grid, "--each-row t x {a}", data)
    assert done.stdout.splitlines() == ["x 'größe'", "x 'Zoë'"]
    assert "read as Windows-1252" in done.stderr


def test_first_row_is_not_dropped_silently(grid):
    assert "if it is data, add --no-header" in dry(grid, "--each-row t x {1}").stderr
    assert commands(grid, "--no-header --each-row t x {1}") == ["x id", "x s1", "x s2"]


@pytest.mark.parametrize(
    "data",
    [
        "1,10\n0.2,20\n",
        "none,-1e-3\nfast,5\n",
        "s1,x\ns20,y\n",
        "ann,a.fq\nbob,b.fq\n",
        "ann,train\nbob,test\ncy,train\n",
        "2026-01-31\n2026-02-01\n",
        "Runs,\n0.1,10\n0.2,20\n",
        "name\nSmith, John\nDoe, Jane\n",
    ],
)
def test_first_row_that_looks_like_data_is_refused(grid, data):
    done = dry(grid, "--each-row t x {1}", data)
    assert (done.returncode, "looks like data" in error_line(done)) == (2, True)


@pytest.mark.parametrize(
    "data",
    [
        "Plate 7, run by Ann\nwell,dose,unit\nA,1,mg\nB,2,mg\n",
        "Exported,2027-01-05,\nwell,dose,unit\nA,1,mg\nB,2,mg\n",
        "Samples, January\nwell\tdose\nA\t1\nB\t2\n",
        "My samples\nsample\nA\nB\n",
        "# made by tool, v2\nwell,dose\nA,1\nB,2\n",
        "Results, final\nwell;dose\nA;1,5\nB;2,5\n",
    ],
)
def test_title_that_resembles_a_header_is_refused_until_it_is_removed(grid, data):
    done = dry(grid, "--each-row t x {1}", data)
    assert done.returncode == 2
    assert all(text in done.stderr.lower() for text in ("line 1", "a title", "remove"))
    assert commands(grid, "--each-row t x {1}", data.partition("\n")[2]) == ["x A", "x B"]


def test_word_in_place_of_a_number_is_no_heading(grid):
    data = "method,decay\nadam,none\nsgd,0.1\n"
    assert commands(grid, "--each-row t x {2}", data) == ["x none", "x 0.1"]


@pytest.mark.parametrize(
    ("line", "data"),
    [
        ("--each-row t x {1}", "x1,x2\n7,8\n"),
        ("--each-row t x {1}", "Runs\nrate\tsteps\n7\t8\n"),
        ("--each-row t x {n}", "n,2020\n7,8\n"),
        ("--each-row t x {n}", "n,\n7,8\n"),
        ("--header --each-row t x {1}", "2020,2021\n7,8\n"),
        ("--no-header --each-row t x {1}", "7,\n"),
    ],
)
def test_header_is_known_by_its_words_its_use_or_an_option(grid, line, data):
    assert commands(grid, line, data) == ["x 7"]


def test_braces_of_other_programs_are_left_alone(grid):
    words = "awk '{print}' '{print NR}' '${HOME}' '${id}' '{a,b}'"
    assert commands(grid, f"--each-row t {words} {{{{id}}}} {{id}}")[0] == f"{words} '{{id}}' s1"


def test_lists_are_combined_in_the_order_of_their_options(grid):
    line = """--each-value 'rate=1,"2,5"' --each-line=t --array 7 x {#} {rate} {2} {3}"""
    assert commands(grid, line, "a\nb\n") == [
        "x 1 1 a 7",
        "x 2 1 b 7",
        "x 3 2,5 a 7",
        "x 4 2,5 b 7",
    ]
    assert commands(grid, "--array 1-2 --each t x") == ["x 1 t", "x 2 t"]


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("--array 1-2 --array 3 x", "Give one --array with all items"),
        ("--each-line t --each-line t x {}", "Give one --each-line with all items"),
        ("--commands t --commands u", "cat t u | grid submit --commands -"),
        ("--dependency afterok:a --dependency afterok:b -- x", "--dependency afterok:a,afterok:b"),
    ],
)
def test_repeated_list_is_refused(grid, line, remedy):
    done = dry(grid, line)
    assert (done.returncode, done.stdout) == (2, "")
    assert remedy in done.stderr


def test_repeated_list_gives_combinations_if_the_command_uses_both(grid):
    assert commands(grid, "--array 1-2 --array 3 x {1} {2}") == ["x 1 3", "x 2 3"]


def test_lines_may_end_in_nul(grid):
    assert dry(grid, "-0 --each-line t x", "a\nb\0 \0").stdout == "x 'a\nb'\nx ' '\n"


def test_file_of_commands_has_comments_but_no_placeholders(grid):
    data = "\ufeff#!/bin/sh\r\n\r\nfind . -exec ls {} + # all\r\n  # no\r\necho 'a' > b"
    assert commands(grid, "--commands t", data) == ["find . -exec ls {} + # all", "echo 'a' > b"]


def test_heading_that_the_shell_has_split_is_refused(grid):
    done = dry(grid, "--each-row t x {n} out/{Sample ID}.csv", "Sample ID,n\na,1")
    assert (done.returncode, "as in '{Sample ID}'" in error_line(done)) == (2, True)


def test_dry_run_of_a_slurm_array_shows_the_indexes(grid):
    found = commands(grid, "t", "#!/bin/sh\n#SBATCH -a 3,5")
    assert found == [f"SLURM_ARRAY_TASK_ID={index} /bin/sh ./t" for index in (3, 5)]


def test_dry_run_of_a_python_job_runs_nothing(grid):
    assert commands(grid, "t 'a b'", "open('ran', 'w')") == ["python t 'a b'"]
    assert not (grid.folder / "ran").exists()
    assert dry(grid, "t", "").stderr == "these files would be sent:\n  t  (the job's code)\n"
    assert "no file would be sent" in dry(grid, "--in-place t", "").stderr


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("--each-row t x {fiel}", "there is no column {fiel}, only {id}, {file}"),
        ("--each-row t x {3/}", "write: {{3/}}"),
        ("--each-row t sh -c 'cat {file}'", "the shell would interpret 'in/a, b.fq'"),
        ("--each-row t --each-value id=1 x", "two lists have a column named 'id'"),
        ("--each-value a= x", "is not a list of values"),
        ("--array 1-1000 --array 1-1001 x {2}", "at most 1,000,000"),
        ("--each-row - --each-line - x", "can't both read stdin"),
        ("-0 --each-line t x", "no NUL bytes"),
        ("-0 -- x", "-0 needs --each-line"),
        ("--commands t x", "takes no script"),
        ("", "missing argument"),
        ("-j 2 t", "this is a Python job"),
        ("missing.py", "no such script"),
        ("--colsep , x", "--each-row FILE"),
        ("--halt=now,fail=1 x", "--fail-fast"),
        ("--joblog log x", "grid tasks"),
        ("--pipe x", "split"),
        ("gzip ::: a b", "--each-value a,b,c"),
        ("'gzip {}' :::: t", "--each-line FILE"),
        ("-- echo ::: a b", "--each-value a,b,c"),
        ("-- echo :::: t", "--each-line FILE"),
        ("--array 1 echo 'gpu{%}'", "{#}"),
        ("--array 1 echo '{= s/a/b/ =}'", "--each-row"),
        ("--each 'no*' x", "no file matches"),
        ("-a 1-3 t", "--array"),
        ("--time=5 t", "--task-timeout"),
    ],
)
def test_mistake_gets_one_line(grid, line, text):
    done = dry(grid, line)
    assert (done.returncode, done.stdout, text in error_line(done)) == (2, "", True), done.stderr


@pytest.mark.parametrize(
    ("options", "words", "text"),
    [
        ("", "gzip '{}'", "--each-line -"),
        ("--array 1", "echo '{1}' 1", "--each-row"),
        ("--array 1", "grep -E 'a{2}' 1", ""),
        ("", "parallel echo '{}' ::: a", ""),
    ],
)
def test_syntax_of_gnu_parallel_stays_text_with_a_warning(grid, options, words, text):
    done = dry(grid, f"{options} -- {words.removesuffix(' 1')}")
    warnings = done.stderr.removesuffix("no file would be sent\n")
    assert (done.stdout, bool(warnings), text in warnings) == (f"{words}\n", bool(text), True)
