"""Docker and Podman on a test machine, with an image that is built without a registry."""

import os
import shutil
import sys

from harness.daemons.systemd_machine import Machine, cgroups
from harness.tested_build import IMPORT_PATH

SOCKETS = {"docker": "/run/docker.sock", "podman": "/run/podman/podman.sock"}
NGINX_CONFIG = """\
user root;
pid /nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  include /etc/nginx/conf.d/*.conf;
  server {
    listen 80;
    root /usr/share/nginx/html;
    location = /name { return 200 $hostname; }
  }
}
"""
# Like the official image, this one exposes port 80, serves the same directory and stops on SIGQUIT.
BUILD_IMAGE = """\
mkdir -p /image/{{bin,etc/nginx/conf.d,var/lib/nginx,var/log/nginx,usr/share/nginx/html}}
cp --parents --dereference /usr/sbin/nginx $(ldd /usr/sbin/nginx | grep -o '/[^ ]*') /image
cp /bin/busybox /image/bin/
for name in sh sleep test touch rm wget; do ln -sf busybox /image/bin/$name; done
echo root:x:0:0::/:/bin/sh >/image/etc/passwd
echo root:x:0: >/image/etc/group
echo nginx >/image/usr/share/nginx/html/index.html
cat >/image/Dockerfile <<END
FROM scratch
COPY . /
ENV PATH=/bin:/usr/sbin
EXPOSE 80
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
END
{engine} build --quiet --tag nginx /image
"""
# The machine's root is an overlay already, and it may have no cgroup controllers.
PODMAN_STORAGE = """\
[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
"""
PODMAN_CONFIG = "[containers]\npids_limit = 0\ndefault_ulimits = []\n"


def missing_requirement(engine: str = "docker") -> str:
    """Return why a test machine cannot run this engine, or "" if it can."""
    if os.geteuid() != 0 or cgroups() is None:
        return "test machines need root and cgroup v2"
    programs = ("dockerd" if engine == "docker" else engine, "busybox", "nginx")
    missing = [name for name in programs if not shutil.which(name, path="/usr/sbin:/usr/bin:/bin")]
    return (
        f"{', '.join(missing)} is not installed; run `packaging/install_packages.sh integration`"
        if missing
        else ""
    )


def start_engine(host: Machine, engine: str = "docker") -> None:
    """Start "docker" or "podman", and give it the image `nginx`, which returns its host name at /name."""
    if engine == "podman":
        host.put("/etc/containers/storage.conf", PODMAN_STORAGE)
        host.put("/etc/containers/containers.conf", PODMAN_CONFIG)
    else:  # The machine inherits this host's /var/lib/docker, whose storage driver it may be unable to use.
        host.put("/etc/docker/daemon.json", '{"data-root": "/var/lib/docker-test"}')
    host.put("/image/etc/nginx/nginx.conf", NGINX_CONFIG)
    host.run(f"systemctl start dbus {engine}.socket")
    host.run(BUILD_IMAGE.format(engine=engine))


def install_checkout(host: Machine) -> None:
    """Make `lb` on the machine run the code of this checkout."""
    host.put("/usr/bin/lb", f'#!/bin/sh\nPYTHONPATH={IMPORT_PATH} exec {sys.executable} -m lb.cli "$@"\n')
    host.run("chmod +x /usr/bin/lb")
