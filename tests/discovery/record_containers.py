"""
Record what a real Docker or Podman daemon reports while containers start and stop.

    PYTHONPATH=tests python -m discovery.record_containers docker   # as root; or podman

For each step, the recording has the events that the step caused, and the list and the details of the
containers afterwards. Fields that describe storage and resource limits are left out.
"""

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from harness.daemons.container_hosts import SOCKETS, start_engine
from harness.daemons.systemd_machine import Machine, machine
from harness.waiting import until

RUN = "$engine run -d -l lb.upstream=app"
HEALTH = "--health-cmd 'test -e /ok' --health-interval 2s --health-retries 1 --health-start-period 0s"
WAIT = 'until $engine inspect {} | grep -q \'"Status": "{}"\'; do sleep 0.2; done'
# As process 1, `sleep` ignores its stop signal, so the container stays in its grace period.
STOP_SLOWLY = (
    "systemd-run $engine stop -t 600 slow;"
    """ until grep -q '"name":"slow","signal":"3"' /events || $engine inspect slow | grep -q '"stopping"';"""
    " do sleep 0.2; done"
)
STEPS = {
    "start": f"{RUN} --name web -p 8001:80 nginx",
    "start unlabelled": "$engine run -d --name other nginx",
    "reload": "$engine kill -s HUP web",
    "pause": "$engine pause web",
    "unpause": "$engine unpause web",
    "restart": "$engine restart web",
    "connect": "$engine network create back; $engine network connect back web",
    "disconnect": "$engine network disconnect back web",
    "stop": "$engine stop web",
    "start unhealthy": f"{RUN} --name checked -p 8002:80 {HEALTH} nginx; "
    + WAIT.format("checked", "unhealthy"),
    "become healthy": "$engine exec checked touch /ok; " + WAIT.format("checked", "healthy"),
    "become unhealthy": "$engine exec checked rm /ok; " + WAIT.format("checked", "unhealthy"),
    "remove": "$engine rm -f checked",
    "start slow": f"{RUN} --name slow -p 8003:80 nginx sleep 1000",
    "begin to stop": STOP_SLOWLY,
    "kill": "$engine kill slow; $engine wait slow",
}


def trim_details(details: dict[str, Any]) -> dict[str, Any]:
    selected = {key: details[key] for key in ("Id", "Name", "State", "Config", "NetworkSettings")}
    return selected | {"HostConfig": {"NetworkMode": details["HostConfig"]["NetworkMode"]}}


def record(host: Machine, engine: str) -> dict[str, Any]:
    """Run the steps, and return the recording."""
    curl = f"curl --silent --no-buffer --unix-socket {SOCKETS[engine]}"

    def get(path: str) -> Any:
        return json.loads(host.run(f"{curl} 'http://localhost{path}'"))

    def events_until_marker(number: int) -> list[Any]:
        """Return all events so far. The event of a new volume shows that no other is on its way."""
        host.run(f"{engine} volume create marker{number}")
        until(lambda: f"marker{number}" in host.run("cat /events"), "the marker's event")
        return [json.loads(line) for line in host.run("cat /events").rpartition("\n")[0].splitlines()]

    host.run(f"touch /events; systemd-run {curl} --output /events http://localhost/events?since=1")
    steps, seen = {}, len(events_until_marker(0))
    for number, (name, script) in enumerate(STEPS.items(), 1):
        host.run(f"engine={engine}; {script}")
        events = events_until_marker(number)
        steps[name] = {
            "events": [event for event in events[seen:] if event["Type"] != "volume"],
            "list": [{key: each[key] for key in ("Id", "Labels")} for each in get("/containers/json")],
            "details": {
                each["Id"]: trim_details(get(f"/containers/{each['Id']}/json"))
                for each in get("/containers/json?all=true")
                if "lb.upstream" in (each["Labels"] or {})
            },
        }
        seen = len(events)
    return {"version": get("/version")["Version"], "steps": steps}


def main(engine: str) -> None:
    with tempfile.TemporaryDirectory() as directory, machine(Path(directory)) as host:
        start_engine(host, engine)
        recording = record(host, engine)
    steps = ",\n".join(f"{json.dumps(name)}: {json.dumps(step)}" for name, step in recording["steps"].items())
    text = f'{{"version": "{recording["version"]}", "steps": {{\n{steps}\n}}}}\n'
    Path(__file__).with_name(f"recorded-{engine}.json").write_text(text)


if __name__ == "__main__":
    main(sys.argv[1])
