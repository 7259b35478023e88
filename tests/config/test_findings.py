"""Findings as data: the places of warnings, the fixes of errors, and the table of checks."""

import json

import pytest

from config.harness import SMALLEST
from lb.config.check_table import CHECKS
from lb.config.load import ConfigErrors, complete_config, load, read_and_validate
from lb.config.source.findings import ConfigFinding, Fix, warning
from lb.config.source.rollout import StoredRollout
from lb.config.validation.check_runner import Stage, check
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict

SITE = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'
GUARD = (
    'route.admin = { path = "/admin/", plugins = { use = "ip_filter", allow = "10.0.0.0/8", id = "lan" } }\n'
)
MARK = "  # here\n"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"[upstream.spare]{MARK}", "not used by any listener"),
        (f"[cache]{MARK}memory = '1MiB'", "[cache] is not used"),
        (f"route.x = {{ path = '/x/', files = 'missing' }}{MARK}", "no such file"),
        (f"[site.shop.route.x]\npath = '/x/'\nheader.x-real-ip = '10.0.0.1'{MARK}", "as it was received"),
        (f"plugins = {{ use = 'header_filter', deny.user-agent = 'Bot' }}{MARK}", "whole value"),
        (f"plugins = {{ use = 'ip_filter', allow_file = 'blank' }}{MARK}", "admits nobody"),
        (f"route.x = {{ path = '/x', files = '.${{EMPTY}}' }}{MARK}", "EMPTY is empty"),
    ],
)
def test_a_warning_names_the_file_and_the_line_that_caused_it(workdir, text, words):
    workdir.write("", "blank")
    workdir.write(SITE + text, "shop.toml")
    line = (SITE + text).partition(MARK)[0].count("\n") + 1

    loaded = load(workdir.write('include = "shop.toml"\n'), {"EMPTY": ""})

    [found] = (each for each in loaded.placed_warnings if words in each.message)
    assert str(found) == f"shop.toml:{line}: {found.message}"
    sent = json.loads(json.dumps(loaded_config_to_dict(loaded)))
    assert loaded_config_from_dict(sent).placed_warnings == loaded.placed_warnings


def test_a_warning_about_a_rollout_names_its_line(workdir):
    rollout = StoredRollout(1, "next.toml", SITE + "[upstream.spare]\n")

    [found] = load(workdir.write(SMALLEST), {}, rolled_out=lambda _: rollout).placed_warnings

    assert (found.file, found.line) == ("next.toml", 5)


def test_an_error_keeps_its_fix_but_does_not_publish_it(workdir):
    def text(keys):
        return f'{SITE}{GUARD}route.open = {{ path = "/admin/open/"{keys} }}\n'

    with pytest.raises(ConfigErrors) as raised:
        load(workdir.write(text("")), {})

    [problem] = raised.value.problems
    fix = raised.value.findings[problem].fix
    assert fix == Fix("skip", "lan")
    assert {"fix", "cause"}.isdisjoint(raised.value.to_dict()["errors"][0])
    assert workdir.load(text(f', {fix.key} = "{fix.value}"'))


def test_a_caller_can_add_a_check_of_a_plugins_settings(workdir):
    def find_teapots(entries):
        for path, entry in entries.items():
            if entry.values["status"] == 418:
                yield ConfigFinding((*path, "status"), "this is no teapot")
            yield warning(path, "checked")

    stage = Stage.PLUGINS_VALIDATED
    table = {**CHECKS, stage: [*CHECKS[stage], [check(find_teapots, lambda subject: (subject.entries,))]]}

    def load_with(status):
        entry = f'plugins = {{ use = "header_filter", deny.referer = "*spam*", status = {status} }}'
        return complete_config(read_and_validate(workdir.write(SITE + entry), {}, checks=table), {})

    assert [(each.line, each.check) for each in load_with(403).placed_warnings] == [(5, "find_teapots")]
    with pytest.raises(ConfigErrors, match=r"lb\.toml:5:\d+: error: this is no teapot"):
        load_with(418)
