"""`access_log.site_output`: the names that it accepts, and that its files stay private."""

import pytest

from lb.config.validation.rollout_policy import protected_paths
from lb.fs.private_paths import matches_private_paths


def config(template, more="", site="shop"):
    log = f'[access_log]\nsite_output = "{template}"\n{more}\n'
    return log + f'[site.{site}]\nhost = "a.test"\ntls = false\nfiles = "www"\n'


@pytest.fixture(autouse=True)
def logs(workdir):
    (directory := workdir.path / "www").mkdir()
    return directory


@pytest.mark.parametrize(
    "template",
    ["a.log", "{site}", "{site}/a.log", "{site}.{site}.log", "{host}-{site}.log", "syslog://{site}.a"],
)
def test_site_chooses_only_a_part_of_the_name(workdir, template):
    assert "{site} once" in workdir.messages(config(template))[0]


@pytest.mark.parametrize(
    ("more", "message"), [('output = "./access.log"', "another log"), ('output = "off"', "no effect")]
)
def test_conflicts_with_the_main_log(workdir, more, message):
    assert message in workdir.messages(config("{site}.log", more, "access"))[0]


def test_missing_directory_is_reported(workdir):
    assert any("does not exist" in each for each in workdir.load(config("gone/{site}_log")).warnings)


def test_logs_are_neither_served_nor_available_to_rollouts(workdir, logs):
    names = ["shop.access.log", "old.access.log", "old.access.log.2.gz", "old.access-20270101.log"]
    for name in (*names, "page.html"):
        (logs / name).touch()
    loaded = workdir.load(config("www/{site}.access.log")).config
    private = [
        x.name for x in logs.iterdir() if matches_private_paths(loaded.instance.private, str(x), x.stat())
    ]
    assert sorted(private) == sorted(names)
    assert {str(logs / each) for each in names} <= set(protected_paths(loaded, []))
