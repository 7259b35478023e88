"""The cluster of `test_late_commits`, with whole config files, for the tests of undone commands."""

import json
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

from edits.test_file_histories import Cluster, address_of
from edits.test_late_commits import FAILURE, DeployCluster, DeployMember
from lb.admin import api_types as api
from lb.cluster.membership.calls import InstanceReport
from lb.cluster.transport.rpc import Replies
from lb.config.load import LoadedConfig, read_and_validate
from lb.config.source.written import WrittenConfig
from lb.edits.preview import Baseline, Preview, preview_reload
from lb.model import State
from lb.registry.commands import BackendFields, PatchBackend, PutBackend, RemoveBackend
from lb.registry.deploys import DeployStage
from lb.registry.host_commands import PutHosts
from lb.registry.maintenance import SetMaintenance
from lb.registry.primaries import SetPrimary
from lb.registry.serialize import from_dict, to_dict
from lb.registry.splits import SetSplits
from registry.harness import json_round_trip

PATH = "/etc/lb/lb.toml"
CLUSTER = '[cluster]\naddress = "127.0.0.1:7001"\njoin = ["127.0.0.1:7002"]\nsecret = "0123456789abcdefgh"\n'


def backends(letters: str) -> str:
    """Return a backend list with one address for each letter. A capital letter has weight 2."""
    entries = (
        f'{{ address = "{address_of(each.lower())}", weight = {1 + each.isupper()} }}' for each in letters
    )
    return f"backends = [{', '.join(entries)}]\n"


def site(name: str, settings: str, host: str | list[str] = "shop.test") -> str:
    return f"[site.{name}]\nhost = {json.dumps(host)}\ntls = false\n{settings}\n"


def route(site_name: str, settings: str, path: str = "/api") -> str:
    return f'[site.{site_name}.route.{path.strip("/").replace("/", "-")}]\npath = "{path}"\n{settings}\n'


def upstream(name: str, letters: str, settings: str = "") -> str:
    return f'[upstream."{name}"]\n{backends(letters) if letters else ""}{settings}\n'


@lru_cache(maxsize=32)
def load_text(text: str) -> LoadedConfig:
    written = WrittenConfig({PATH: CLUSTER + text}, {}, None, {})
    config = read_and_validate(PATH, {}, written=written, run_plugins=False).config
    return LoadedConfig(config, (__file__,), text)  # Any real file is newer than the cluster's clock.


class SiteMember(DeployMember):
    """A member whose config file is `text`."""

    text = ""

    @property
    def running_text(self) -> str:
        return self.reloader.active.loaded.digest

    async def parse(self) -> LoadedConfig:
        return load_text(self.text)

    async def query_members(self) -> Any:
        reports = {
            each.name: SimpleNamespace(instance=InstanceReport(config_hash=each.reloader.active.hash))
            for each in self.cluster.members
            if each is not self and each.is_running
        }
        return Replies(reports, {})

    async def load(self, text: str, **options: Any) -> api.Reload:
        self.text = text
        return await self.reload(**options)

    async def preview(self, text: str) -> Preview:
        """Return what `lb config diff` predicts from the state that the admin API sends."""
        baseline = from_dict(Baseline, json_round_trip(to_dict(await self.reloader.baseline())))
        running = self.reloader.active.loaded.config
        return preview_reload(baseline, running, load_text(text).config, next(self.cluster.clock))


class SiteCluster(DeployCluster):
    """A cluster whose operator types short commands."""

    def __init__(self, names: str) -> None:
        Cluster.__init__(self, names, SiteMember)

    async def start_with(self, text: str) -> list[SiteMember]:
        members = [each for each in self.members if isinstance(each, SiteMember)]
        for member in members:
            member.text = text
            await member.start()
        return members

    def run(self, commands: str) -> None:
        """Run commands such as `drain shop a; maintenance shop`, in which a letter is a backend."""
        for words in filter(None, map(str.split, commands.split(";"))):
            match words:
                case ["deploy", name, letters]:
                    self.deploy(letters, upstream=name)
                case ["begin-deploy", name, letters]:
                    self.deploy(letters, (DeployStage.SHIFTING,), name)
                case ["fail-deploy", name, letters]:
                    self.deploy(letters, FAILURE, name)
                case ["maintenance", name, *off]:
                    self.command(SetMaintenance, site=name, enabled=not off)
                case ["split", name, target]:
                    self.command(SetSplits, splits=((name, ((target, 1.0),)),))
                case ["host", name, host]:
                    self.command(PutHosts, site=name, names=(host,))
                case ["primary", name, letter]:
                    self.command(SetPrimary, upstream=name, endpoint=address_of(letter))
                case _:
                    self._change_backend(*words)

    def _change_backend(self, action: str, name: str, letter: str) -> None:
        fields = {
            "drain": BackendFields(state=State.DRAINING),
            "disable": BackendFields(state=State.DISABLED),
            "enable": BackendFields(state=State.ACTIVE),
            "zero": BackendFields(weight=0),
            "backup": BackendFields(backup=True),
            "add": BackendFields(),
            "lease": BackendFields(ttl=60.0),
        }
        if action == "remove":
            self.command(RemoveBackend, upstream=name, key=address_of(letter))
        else:
            kind = PutBackend if action in ("add", "lease") else PatchBackend
            self.command(kind, upstream=name, key=address_of(letter), fields=fields[action])
