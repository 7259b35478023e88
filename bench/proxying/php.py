"""
Compare Accord with nginx in front of the same PHP-FPM pool.

The setup is that of `compare.py`. The script needs root, because PHP-FPM, MariaDB and WordPress run in
private namespaces. Neither server keeps its FastCGI connections, which is also nginx's default.

    python bench/proxying/php.py --lb out/compiled/venv/bin/lb
    python bench/proxying/php.py --rows small --rounds 9
"""

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from common.proxy_configs import (
    BenchError,
    Proxy,
    accord,
    add_build_arguments,
    free_port,
    median_and_range,
    nginx,
    run_script,
    selected_builds,
)

from harness.daemons.php_fpm import write_tree
from harness.daemons.php_host import PASSWORD, PHP_SOCKET, PhpHost, php_host
from proxying.compare import (
    HEADERS,
    PROXY_CORE,
    RESULT,
    SIZES,
    Measurement,
    comma_list,
    fetch,
    lua_string,
    press,
    running,
)

# The title, the host and the path of each row. A counter replaces each "@".
ROWS = {
    "small": ("1 KiB from one script, CPU µs/request", "small", "/index.php?page=@"),
    "paths": ("The same, with a new path each time", "small", "/articles/@"),
    "wordpress": ("A WordPress post, pages/s", "blog", "/hello-world/"),
}
TARGETS = {"small": "at most 1.4", "paths": "", "wordpress": "at least 0.95"}
CONNECTIONS = {"small": 32, "blog": 8}
SMALL_SCRIPT = '<?php echo str_repeat("x", 1024);'
INSTALL_WORDPRESS = f"""<?php
define('WP_INSTALLING', true);
define('WP_SITEURL', 'http://blog');
require '/var/www/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
wp_install('Blog', 'admin', 'admin@example.com', false, '', '{PASSWORD}');
$wp_rewrite->set_permalink_structure('/%postname%/');
delete_option('rewrite_rules');
"""
ROOTS = {"small": "/var/www/small", "blog": "/var/www/wordpress"}
BY_NGINX = """server {{
    listen 127.0.0.1:{port};
    server_name {host};
    root {root};
    location / {{ try_files $uri $uri/ /index.php$is_args$args; }}
    location ~ \\.php$ {{
      include /etc/nginx/snippets/fastcgi-php.conf;
      fastcgi_pass unix:{socket};
    }}
  }}
  """
BY_ACCORD = """
[site.{host}]
host = {names}
tls = false
listener = "web"
files = "{root}"
backends = "unix:{socket}"
protocol = "fastcgi"
"""


def install(host: PhpHost) -> None:
    """Install both sites. `running` waits for the small site's static files."""
    files = {name: "x" * size for name, size in SIZES.items()}
    write_tree(host.path(ROOTS["small"]), files | {"index.php": SMALL_SCRIPT})
    host.unpack_wordpress()
    host.path("/srv/install.php").write_text(INSTALL_WORDPRESS)
    host.shell("php /srv/install.php")


def configure_nginx(directory: Path) -> Proxy:
    """Configure nginx with Debian's snippet for PHP. The first server is the default."""
    proxy, config = nginx(directory, [free_port()]), directory / "nginx.conf"
    (directory / "fastcgi.conf").symlink_to("/etc/nginx/fastcgi.conf")  # The snippet includes it.
    sites = [
        BY_NGINX.format(port=proxy.port, host=host, root=root, socket=PHP_SOCKET)
        for host, root in ROOTS.items()
    ]
    config.write_text(config.read_text().replace("server {", "".join(sites) + "server {", 1))
    return proxy


def configure_accord(directory: Path, name: str, lb: str) -> Proxy:
    """Configure a build of Accord with the sites of the PHP guide."""
    proxy = accord(directory, [free_port()], lb, name=name)
    with (directory / f"{name}.toml").open("a") as config:
        for host, root in ROOTS.items():
            names = [host, "127.0.0.1"] if host == "small" else [host]
            config.write(BY_ACCORD.format(host=host, names=names, root=root, socket=PHP_SOCKET))
    return proxy


def turn(proxy: Proxy, row: str, seconds: int, directory: Path) -> Measurement:
    """Measure one run against one server."""
    _, host, path = ROWS[row]
    fields = [line.replace("@", "") for line in HEADERS]
    request = "\r\n".join([f"GET {path} HTTP/1.1", f"Host: {host}", *fields, "", ""])
    script = directory / "php.lua"
    script.write_text(
        f"local count = os.time() % 1000 * 1000000\n"
        f"function request() count = count + 1; return ({lua_string(request)}):gsub('@', count) .. '' end\n"
        f"{RESULT}"
    )
    result = press(proxy, proxy.port, script, CONNECTIONS[host], seconds)
    if result.errors:
        raise BenchError(f"{proxy.name}: {result.errors} requests failed")
    if not result.requests:
        raise BenchError(f"{proxy.name}: no request finished in {seconds} s; is the machine busy?")
    return result


def figure(row: str, result: Measurement) -> float:
    """Return what a row reports about one run."""
    return result.requests / result.seconds if row == "wordpress" else result.cost_us


def main() -> int:
    """Measure the servers alternately, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="of one turn; WordPress gets twice as many")
    add_build_arguments(parser)
    options = parser.parse_args()
    if os.geteuid():
        raise BenchError("the applications run in private namespaces, so run this script as root")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="php-")))
        host = stack.enter_context(php_host(directory))
        install(host)
        proxies = [configure_nginx(directory)]
        proxies += [configure_accord(directory, name, lb) for name, lb in selected_builds(options).items()]
        for proxy in proxies:
            proxy.command[:0] = host.with_files
            stack.enter_context(running(proxy, PROXY_CORE, directory))
            if b"Hello world!" not in fetch(proxy.port, ROWS["wordpress"][2], timeout_s=60, host="blog"):
                raise BenchError(f"{proxy.name} does not serve the WordPress post")
        print("| | build | nginx | Accord | x nginx | target |\n|---|---|---:|---:|---:|---|")
        for row in options.rows:
            seconds = options.seconds * (2 if row == "wordpress" else 1)
            for proxy in proxies:  # Warm up the caches of the servers and of PHP.
                turn(proxy, row, seconds, directory)
            rounds = [
                [figure(row, turn(proxy, row, seconds, directory)) for proxy in proxies]
                for _ in range(options.rounds)
            ]
            for at, proxy in enumerate(proxies[1:], 1):
                theirs, ours = (statistics.median(each[index] for each in rounds) for index in (0, at))
                ratio = median_and_range([each[at] / each[0] for each in rounds])
                cells = [ROWS[row][0], proxy.name, f"{theirs:.1f}", f"{ours:.1f}", ratio, TARGETS[row]]
                print(f"| {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
