"""
A private copy of this machine's PHP applications, with PHP-FPM, MariaDB and fcgiwrap. It needs root.

The servers run in a mount namespace, where everything has its usual path but the machine stays unchanged.
They also have a network namespace without any interface, so that no application can reach the internet.
"""

import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.daemons.daemon import kill_process_group, until
from harness.daemons.tcp_servers import background, run
from harness.needs import program

PHP_SOCKET = "/run/php/php-fpm.sock"
PASSWORD = "correct-horse-battery"  # Every account has this password.
_APPLICATIONS = ("wordpress", "mediawiki", "dokuwiki", "phpmyadmin")
_COPIED = [f"{top}/{name}" for top in ("/etc", "/var/lib") for name in _APPLICATIONS] + ["/var/lib/php"]
_EMPTIED = ("/run", "/srv", "/var/www", "/var/lib/mysql")
_POOL = f"""
[global]
error_log = /run/php/fpm.log
[www]
user = www-data
listen = {PHP_SOCKET}
listen.owner = www-data
pm = static
pm.max_children = 4
; Tests replace wp-config.php, and by default OPcache would run the old one for two more seconds.
php_admin_value[opcache.revalidate_freq] = 0
"""
_WORDPRESS_SETTINGS = """<?php
define('DB_NAME', '{database}');
define('DB_USER', 'app');
define('DB_PASSWORD', '{password}');
define('DB_HOST', 'localhost');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
// Without these hooks, WordPress would send requests to its own host name, and mail to its administrator.
$GLOBALS['wp_filter']['pre_http_request'][10][] =
    ['function' => fn() => new WP_Error('offline', 'offline'), 'accepted_args' => 0];
$GLOBALS['wp_filter']['pre_wp_mail'][10][] = ['function' => fn() => true, 'accepted_args' => 0];
"""


class PhpHost:
    """The namespaces of the process `pid`. Each server that a method starts runs until `stack` closes."""

    def __init__(self, pid: int, directory: Path, stack: ExitStack) -> None:
        self._pid = pid
        self._directory = directory
        self._stack = stack
        self._databases = 0

    @property
    def with_files(self) -> list[str]:
        """The wrapper for a command that sees the host's files, but has this machine's network."""
        return ["nsenter", f"--target={self._pid}", "--mount"]

    def path(self, name: str) -> Path:
        """Return the path at which this process finds one of the host's files."""
        return Path(f"/proc/{self._pid}/root{name}")

    def shell(self, script: str) -> str:
        """Run a script on the host, and return its output."""
        return run(*self.with_files, "--net", "sh", "-ec", script).stdout

    def start(self, socket: str, *command: str) -> None:
        """Start a server, and wait until it has created its Unix socket."""
        log = self._directory / f"{Path(socket).name}.log"
        with log.open("ab") as out:
            words = [*self.with_files, "--net", *command]
            process = subprocess.Popen(words, stdout=out, stderr=out, start_new_session=True)
        self._stack.callback(kill_process_group, process)
        until(self.path(socket).exists, log.read_text)

    def start_php_and_mariadb(self) -> None:
        """Start PHP-FPM with Debian's `php.ini`, and MariaDB with the user `app`."""
        self.shell("install -d /run/php; install -d -o mysql /run/mysqld /var/lib/mysql")
        self.path("/run/php/fpm.conf").write_text(_POOL)
        self.start(PHP_SOCKET, program("php-fpm"), "-F", "-y", "/run/php/fpm.conf")
        options = "--no-defaults --user=mysql --datadir=/var/lib/mysql --innodb-log-file-size=8M"
        self.shell(f"mariadb-install-db {options} --skip-test-db")
        socket = "/run/mysqld/mysqld.sock"
        self.start(socket, program("mariadbd"), *options.split(), "--skip-networking", f"--socket={socket}")
        self._sql(f"GRANT ALL ON *.* TO app@localhost IDENTIFIED BY '{PASSWORD}'")

    def create_database(self) -> str:
        """Create an empty database, and return its name."""
        self._databases += 1
        self._sql(f"CREATE DATABASE db{self._databases}")
        return f"db{self._databases}"

    def unpack_wordpress(self) -> None:
        """Put a WordPress with an empty database into /var/www/wordpress, laid out as in its own archive."""
        self.shell("""
            rm -rf /var/www/wordpress
            cp -rL /usr/share/wordpress /var/www/wordpress
            chown -R www-data /var/www/wordpress/wp-content
        """)
        text = self._wordpress_settings() + "require_once ABSPATH . 'wp-settings.php';\n"
        self.path("/var/www/wordpress/wp-config.php").write_text(text)

    def configure_packaged_wordpress(self) -> None:
        """Give Debian's WordPress an empty database."""
        self.path("/etc/wordpress/config-default.php").write_text(self._wordpress_settings())

    def _wordpress_settings(self) -> str:
        return _WORDPRESS_SETTINGS.format(database=self.create_database(), password=PASSWORD)

    def _sql(self, statement: str) -> None:
        self.shell(f"mariadb --no-defaults --execute {shlex.quote(statement)}")


@contextmanager
def php_host(directory: Path) -> Iterator[PhpHost]:
    """Run a host with PHP-FPM and MariaDB for the duration of the block. Its files are in `directory`."""
    lacking = [name for name in _APPLICATIONS if not Path("/usr/share", name).is_dir()]
    assert not lacking, f"{lacking[0]} is not installed; run `packaging/install_packages.sh php`"
    steps = []
    for index, name in enumerate([*_COPIED, *_EMPTIED]):
        own = shlex.quote(f"{directory}/{index}")
        steps += [f"cp -a {name} {own}" if name in _COPIED else f"install -d {own} {name}"]
        steps += [f"mount --bind {own} {name}"]
    ready, log = directory / "ready", directory / "host.log"
    script = "\n".join([*steps, f"touch {shlex.quote(str(ready))}", "exec sleep infinity"])
    command = ["unshare", "--mount", "--net", "sh", "-ec", script]
    with background(command, log, signal.SIGKILL) as holder, ExitStack() as stack:
        until(ready.exists, log.read_text)
        host = PhpHost(holder.pid, directory, stack)
        host.start_php_and_mariadb()
        yield host
