#!/bin/sh
# Installs the missing system packages of a group: packaging/install_packages.sh GROUP
#
# As root on Debian or Ubuntu, it installs them without starting their services. Otherwise it prints
# the command that installs them, and fails. If nothing is missing, it changes nothing.
# Programs that Debian 12 lacks are installed in out/, which needs no root.
set -eu
cd "${0%/*}/.."

PYTHON=${PYTHON:-python3}
# Unattended upgrades often hold the package manager's locks on a new machine.
LOCK_TIMEOUT_S=1200
# While this script exists, installing a package does not start its service.
APT_POLICY=${APT_POLICY:-/usr/sbin/policy-rc.d}
# Servers are installed in /usr/sbin, which is not in everyone's PATH.
PATH=$PATH:/usr/sbin
missing=

have() { command -v "$1" >/dev/null; }

# need PROGRAM PACKAGE...: if the program is missing, add its packages to those to install.
need() {
  have "$1" || { shift; missing="$missing $*"; }
}

# Debian adds the version to the program's name.
need_php_fpm() {
  set -- /usr/sbin/php-fpm[0-9]*
  need "$1" php-fpm
}

need_php_applications() {
  need fcgiwrap fcgiwrap
  need git git
  need mariadbd mariadb-server
  need_php_fpm
  applications=
  for name in wordpress mediawiki dokuwiki phpmyadmin; do
    [ -d "/usr/share/$name" ] || applications="$applications $name"
  done
  [ -d /usr/share/wordpress/wp-content/themes/twentytwentythree ] || applications="$applications wordpress-theme-twentytwentythree"
  [ -d /usr/share/php/Symfony/Component/HttpFoundation ] || applications="$applications php-symfony-http-foundation"
  # Without the first four packages, apt would add Apache, and phpMyAdmin would set up a database.
  [ -z "$applications" ] || missing="$missing php php-fpm nginx-light dbconfig-no-thanks php-mysql$applications"
}

# ARM64 files are cross-compiled on x86-64, and tested under emulation.
need_arm64_tools() {
  if [ "$(uname -m)" = x86_64 ]; then
    need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu libc6-dev-arm64-cross libstdc++6-arm64-cross
    need qemu-aarch64-static qemu-user-static
  fi
}

need_test_programs() {
  need caddy caddy
  need chromium chromium
  need curl curl
  need etcd etcd-server
  need git git
  need h2load nghttp2-client
  need haproxy haproxy
  need ip iproute2
  need jq jq
  need keepalived keepalived
  need named bind9
  need nginx nginx-light
  need node nodejs
  need openssl openssl
  need pebble pebble
  need php php-cli
  need_php_fpm
  need promtool prometheus
  need redis-server redis-server
  need rsyslogd rsyslog
  need slowhttptest slowhttptest
  need ssh-keygen openssh-client
  need strace strace
  need tmux tmux
  need uwsgi uwsgi-core uwsgi-plugin-python3
  need wrk wrk
  need /usr/share/zookeeper/bin/zkServer.sh zookeeperd
}

need_application_servers() {
  need apache2 apache2-bin
  need node nodejs
  need uwsgi uwsgi-core uwsgi-plugin-python3
}

# The tests in tests/e2e/paths also use the application servers, and those of `install_frameworks`.
need_web_servers() {
  need caddy caddy
  need javac default-jdk-headless
  need lighttpd lighttpd
  need npm npm
  for jar in embed-core annotations-api; do
    [ -e "/usr/share/java/tomcat10-$jar.jar" ] || missing="$missing libtomcat10-embed-java libtomcat10-java"
  done
}

# Unless this file has content, the package registers the machine with CrowdSec's online service.
need_crowdsec() {
  need crowdsec crowdsec
  set -- /etc/crowdsec/online_api_credentials.yaml
  if ! have crowdsec && [ ! -e "$1" ] && [ "$(id -u)" = 0 ] && have apt-get; then
    mkdir -p "${1%/*}"
    echo "# Not registered." >"$1"
  fi
}

need_integration_programs() {
  need amqp-get amqp-tools
  need ansible-playbook ansible-core
  need apt-ftparchive apt-utils
  need aria2c aria2
  need busybox busybox-static
  need_crowdsec
  need dbus-daemon dbus
  need docker-registry docker-registry
  need dockerd docker.io busybox-static
  need fail2ban-server fail2ban
  need ffmpeg ffmpeg
  need gpg gpg
  need gpg-agent gpg-agent
  need lintian lintian
  need logrotate logrotate
  need mariadbd mariadb-server galera-4
  [ -e /usr/lib/nginx/modules/ngx_http_modsecurity_module.so ] && [ -d /usr/share/modsecurity-crs ] \
    || missing="$missing libnginx-mod-http-modsecurity modsecurity-crs"
  need patroni patroni python3-etcd
  need pdns_server pdns-server pdns-backend-sqlite3
  need pg_ctlcluster postgresql
  need podman podman
  need /usr/lib/podman/aardvark-dns aardvark-dns netavark iptables
  need rabbitmqctl rabbitmq-server
  need rsync rsync
  need skopeo skopeo
  need sshd openssh-server
  need systemctl systemd
  [ -d /usr/lib/python3/dist-packages/boto3 ] || missing="$missing python3-boto3"
}

# NetBox compiles its PostgreSQL driver.
need_recipe_programs() {
  need cc gcc libc6-dev
  need git git
  need git-lfs git-lfs
  need ip iproute2
  need mariadbd mariadb-server
  need pg_ctlcluster postgresql
  need redis-server redis-server
  [ -e /usr/include/postgresql/libpq-fe.h ] || missing="$missing libpq-dev"
}

# from_conda DIRECTORY PROGRAM [=VERSION [PACKAGE]]: install a program in out/DIRECTORY, if micromamba is available.
# Without it, the tests and benchmarks that need the program are skipped.
from_conda() {
  [ -x "out/$1/bin/$2" ] || ! have micromamba \
    || micromamba create --yes --quiet --prefix "$PWD/out/$1" --channel conda-forge "${4-$2}${3-}"
}

# in_venv DIRECTORY REQUIREMENT...: install Python packages in out/DIRECTORY, unless they are there.
in_venv() {
  directory=out/$1
  shift
  [ ! -e "$directory/ready" ] || return 0
  "$PYTHON" -m venv "$directory"
  "$directory/bin/pip" install --quiet "$@"
  touch "$directory/ready"
}

# from_npm NAME: install the packages that requirements/NAME pins in out/NAME, unless they are there.
from_npm() {
  ! cmp -s "requirements/$1/package-lock.json" "out/$1/pins" || return 0
  install -D -m 644 -t "out/$1" "requirements/$1"/*.json
  npm ci --prefix "out/$1" --silent --ignore-scripts --no-audit
  cp "requirements/$1/package-lock.json" "out/$1/pins"
}

# Each environment has a copy of its pins, so that it is installed again if they change.
install_frameworks() {
  if ! cmp -s requirements/frameworks.txt out/frameworks/pins; then
    "$PYTHON" -m venv --clear out/frameworks
    packaging/install_locked.sh requirements/frameworks.txt out/frameworks/bin/pip install
    cp requirements/frameworks.txt out/frameworks/pins
  fi
  from_npm express
  # Debian 12's Go is older than the ServeMux of Go 1.22, which matches paths differently.
  from_conda go go =1.26 go-nocgo
}

# The tests in tests/e2e/sso use these. Each directory has the version, so that a new pin is installed.
install_login_servers() {
  from_npm oidc-provider
  from_conda gitea-1.25.5 gitea =1.25.5
  from_conda oauth2-proxy-7.15.1 oauth2-proxy =7.15.1
}

# from_pypi DIRECTORY REQUIREMENT...: install an application that needs a recent Python in out/DIRECTORY.
from_pypi() {
  directory=out/$1
  shift
  [ ! -e "$directory/ready" ] || return 0
  from_conda application-python python =3.14
  out/application-python/bin/python -m venv "$directory"
  "$directory/bin/pip" install --quiet --no-compile "$@"
  touch "$directory/ready"
}

# Ghost's package pins its dependencies in a lock file for pnpm.
install_ghost() (
  [ ! -e "out/ghost-$1/ready" ] || return 0
  from_conda node-24 node =24 nodejs
  PATH=$PWD/out/node-24/bin:$PATH
  mkdir -p "out/ghost-$1"
  cd "out/ghost-$1"
  tar --extract --strip-components 1 --file "$(npm pack --silent "ghost@$1")"
  npx --yes pnpm@12.4.2 install --prod --frozen-lockfile --ignore-scripts >/dev/null
  touch ready
)

# The tests in tests/e2e/recipes use these, and read their versions from this function.
install_recipe_applications() {
  have micromamba || return 0
  from_conda gitea-1.25.5 gitea =1.25.5
  from_conda minio-2025.01.20 minio =2025.01.20 minio-server
  from_conda vault-2.0.1 vault =2.0.1
  from_pypi home-assistant-2026.11.0 homeassistant==2026.11.0 home-assistant-frontend==20261028.4 aiohasupervisor==0.8.1
  from_pypi netbox-4.7.3 netbox==4.7.3
  from_pypi synapse-1.163.2 matrix-synapse==1.163.2
  install_ghost 6.65.0
}

# apt waits only for dpkg's locks, so retry if another program has locked the package lists or the downloads.
when_unlocked() {
  deadline=$(($(date +%s) + LOCK_TIMEOUT_S))
  until errors=$(LC_ALL=C "$@" 2>&1 >/dev/null); do
    case $errors in
      *"Could not get lock"*) [ "$(date +%s)" -ge "$deadline" ] || { sleep 1; continue; } ;;
    esac
    echo "$errors" >&2
    exit 1
  done
}

# install_missing [--no-services]: install what `need` has collected. The option says that no package has a service.
install_missing() {
  [ -n "$missing" ] || return 0
  if [ "$(id -u)" != 0 ] || ! have apt-get; then
    echo "Some system packages are missing, and they are installed for you only as root on Debian or Ubuntu." >&2
    echo "Install them with this command, or its equivalent on your system, and then try again:" >&2
    echo "  sudo apt-get update && sudo apt-get install$missing" >&2
    exit 1
  fi
  echo "Installing$missing (this waits if another program is installing packages)" >&2
  export DEBIAN_FRONTEND=noninteractive
  if [ "${1-}" != --no-services ] && [ ! -e "$APT_POLICY" ]; then
    trap 'rm -f "$APT_POLICY"' EXIT
    trap 'exit 1' HUP INT TERM
    printf '#!/bin/sh\nexit 101\n' >"$APT_POLICY"
    chmod 755 "$APT_POLICY"
  fi
  # shellcheck disable=SC2086  # Each package is one word.
  set -- apt-get install -qq -y --no-install-recommends -o "DPkg::Lock::Timeout=$LOCK_TIMEOUT_S" $missing
  # A new system has no package lists, so the first attempt may fail.
  "$@" >/dev/null 2>&1 || { when_unlocked apt-get update -qq; when_unlocked "$@"; }
}

case ${1-} in
  venv)
    # Debian's python3 lacks ensurepip, which installs pip into a new environment.
    "$PYTHON" -c 'import ensurepip, venv' 2>/dev/null || missing=" python3-venv"
    install_missing --no-services
    ;;
  compiler)
    headers=$("$PYTHON" -c 'import sysconfig; print(sysconfig.get_path("include"))')
    have cc && [ -e "$headers/Python.h" ] || missing=" gcc libc6-dev python3-dev"
    install_missing --no-services
    ;;
  test)
    need_test_programs
    install_missing
    ;;
  integration)
    need_test_programs
    need_application_servers
    need_web_servers
    need_integration_programs
    need_recipe_programs
    need_php_applications
    need_arm64_tools
    install_missing
    install_frameworks
    install_login_servers
    install_recipe_applications
    have traefik || from_conda traefik traefik
    have actionlint || from_conda actionlint actionlint
    from_conda compose docker-compose
    in_venv models openai anthropic ollama
    in_venv lexicon-3.25.2 dns-lexicon==3.25.2
    in_venv maxminddb-3.3.0 maxminddb==3.3.0 mmdb_writer==0.2.7
    ;;
  frameworks)
    need nginx nginx-light
    need php php-cli
    need_php_fpm
    need_application_servers
    need_web_servers
    install_missing
    install_frameworks
    ;;
  php)
    need nginx nginx-light
    need wrk wrk
    need_php_applications
    install_missing
    ;;
  servers)
    need nginx nginx-light
    need_application_servers
    install_missing
    ;;
  balancing)
    need haproxy haproxy
    need nginx nginx-light
    need_php_fpm
    install_missing
    ;;
  bench)
    need caddy caddy
    need h2load nghttp2-client
    need haproxy haproxy
    need ip iproute2
    need nginx nginx-light
    need openssl openssl
    need pebble pebble
    need wrk wrk
    install_missing
    # The HTTP/3 benchmark needs a newer Caddy than Debian 12's.
    [ -n "${HTTP3_CADDY-}" ] || from_conda caddy caddy =2.11
    ;;
  day)
    need etcd etcd-server
    need h2load nghttp2-client
    need ip iproute2
    need patroni patroni python3-etcd
    need pebble pebble
    need pg_ctlcluster postgresql
    install_missing
    ;;
  etcd)
    need etcd etcd-server
    install_missing
    ;;
  instructions)
    need h2load nghttp2-client
    need haproxy haproxy
    need nginx nginx-light
    need openssl openssl
    need valgrind valgrind
    install_missing
    ;;
  deb)
    need strip binutils
    install_missing --no-services
    ;;
  release)
    need mmdebstrap mmdebstrap
    need podman podman
    need runc runc
    need_arm64_tools
    install_missing
    ;;
  apt)
    need apt-ftparchive apt-utils
    need gpg gpg
    need gpg-agent gpg-agent
    install_missing --no-services
    ;;
  skopeo | gh)
    need "$1" "$1"
    install_missing --no-services
    ;;
  *)
    echo "Usage: $0 GROUP" >&2
    echo "The groups are venv, compiler, test, integration, frameworks, php, servers, balancing, bench, day, etcd, instructions, deb, release, apt, skopeo and gh." >&2
    exit 2
    ;;
esac
