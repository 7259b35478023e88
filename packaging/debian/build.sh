#!/bin/sh
# Builds accord-lb_VERSION_ARCH.deb for the Debian release that it runs on.
# Python and the libraries are bundled as pinned in requirements/, because Debian's versions are too old.
# Called by `make -f packaging/Makefile deb`. $1: a Python environment with uv and hatchling. $2: the output directory.
# WHEEL: an existing wheel to use. RELEASE: to build for another Debian release, its number.
# ARCH, WHEEL_PLATFORM, STRIP: to build for another architecture, its names for dpkg and for uv, and its
# strip command.
# HTTP3_BINDING: a binding from build_http3.py to add, with the libraries next to it.
# HTTP3_PACKAGES: the package URLs of those libraries, for the SBOM.
# DEB_MAINTAINER: the maintainer, as "Name <address>". Without it, the package cannot be published.
set -eu
umask 022
cd "$(dirname "$0")/../.."
venv=$1 out=$2
python=$venv/bin/python home=/usr/lib/accord-lb
arch=${ARCH:-$(dpkg --print-architecture)}
release=${RELEASE:-$(. /etc/os-release && echo "$VERSION_ID")}
maintainer=${DEB_MAINTAINER:-The Accord authors}
# Timestamp for all files: the commit time, if this is a checkout.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
root=$stage/root

# This comes first, because it fails without micromamba, and compiling takes minutes.
conda_packages=$(PYTHONSAFEPATH= "$python" packaging/embedded_python.py "$arch" "$root" "$home" 2>"$stage/log") \
  || { tail -n 20 "$stage/log" >&2; exit 1; }
site_packages=$root$home/lib/$("$python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')/site-packages
[ -d "$site_packages" ] || {
  echo "No package was built, because $venv has another Python version than the package. Run: make clean" >&2
  exit 1
}
# A release candidate sorts before its release, and each Debian release before the next.
version=$("$python" -c 'import lb; print(lb.__version__.replace("rc", "~rc").replace(".dev", "~dev"))')+deb$release
if [ -z "${WHEEL:-}" ]; then
  # The link command of a Python from pyenv or conda would add its library directory to each module.
  export LDSHARED="${LDSHARED:-${CC:-cc} -pthread -shared}"
  "$python" -m hatchling build -t wheel -d "$stage/wheel" >/dev/null
  WHEEL=$(echo "$stage"/wheel/*.whl)
fi

# Use uv, because pip takes half a minute to read the index. Copy files so that they can be stripped.
options="--python $python --prefix $root$home --link-mode copy --no-installer-metadata"
options="$options ${WHEEL_PLATFORM:+--python-platform $WHEEL_PLATFORM}"
awk -f packaging/bundled_requirements.awk requirements/run.txt requirements/dev.txt >"$stage/bundled.txt"
packaging/install_locked.sh "$stage/bundled.txt" "$venv/bin/uv" pip install $options
"$venv/bin/uv" pip install --quiet --no-index $options "$WHEEL"
net=$site_packages/lb/net
[ -z "${HTTP3_BINDING:-}" ] || cp -r "$HTTP3_BINDING" "$(dirname "$HTTP3_BINDING")/quic.libs" "$net/"
depends="adduser, libc6 (>= 2.36), libcrypt1, libstdc++6"
gnutls=libgnutls30t64
[ "$release" != 12 ] || gnutls=libgnutls30
if [ -d "$net/quic.libs" ]; then  # The binding has its own copies of ngtcp2 and nghttp3.
  depends="$depends, $gnutls (>= 3.7.2)"
elif [ -e "$net"/quic.*.so ]; then
  depends="$depends, $gnutls, libnghttp3-9 (>= 1.15.0~), libngtcp2-16 (>= 1.22.1~)"
  depends="$depends, libngtcp2-crypto-gnutls8 (>= 1.22.1~)"
fi
find "$root$home/bin" -type f ! -name lb ! -name 'python*' -delete
rm -rf "$root$home/include" "$root$home/.lock"
# Remove references to the build directory, so that builds are reproducible.
sed -i '\|^\.\./|d' "$root$home"/lib/*/site-packages/*.dist-info/RECORD
{ echo "#!$home/bin/python" && cat packaging/entry_point.py; } >"$root$home/bin/lb"
chmod -R go-w,g-s "$root$home"  # conda-forge's files are meant to be shared by a group.
find "$root$home" -type f -name '*.so*' -exec chmod 644 {} +
find "$site_packages" -name '*.so' -exec "${STRIP:-strip}" --strip-unneeded {} + &  # As Debian's tools do.
"$python" -m compileall -q -j 0 -s "$root" --invalidation-mode unchecked-hash \
  "$root$home/lib"
wait $!

mkdir -p "$root/usr/bin" "$root/usr/lib/systemd/system" "$root/etc/lb" "$root/etc/logrotate.d"
ln -s "..${home#/usr}/bin/lb" "$root/usr/bin/lb"
cp conf/lb.service conf/lb.socket conf/lb-docker.service "$root/usr/lib/systemd/system/"
cp conf/lb.toml "$root/etc/lb/lb.toml"
cp packaging/debian/logrotate "$root/etc/logrotate.d/accord-lb"
# The packaged libraries may be for another architecture, so the checkout generates these files.
lb="$python -m lb.cli"
completion() { mkdir -p "$root$(dirname "$2")" && $lb completion "$1" >"$root$2"; }
completion bash /usr/share/bash-completion/completions/lb
completion zsh /usr/share/zsh/vendor-completions/_lb
completion fish /usr/share/fish/vendor_completions.d/lb.fish
mkdir -p "$root/usr/share/doc/accord-lb"
"$python" packaging/man_page.py "$root/usr/share/man"
gzip -9n "$root"/usr/share/man/*/*
PYTHONPATH=$site_packages "$python" -B -S packaging/sbom.py $conda_packages ${HTTP3_PACKAGES:-} \
  >"$root/usr/share/doc/accord-lb/sbom.cdx.json"
cp -r README.md CHANGELOG.md docs conf "$root/usr/share/doc/accord-lb/"
cp packaging/debian/copyright "$root/usr/share/doc/accord-lb/copyright"
gzip -9n >"$root/usr/share/doc/accord-lb/changelog.gz" <<END
accord-lb ($version) stable; urgency=medium

  * See CHANGELOG.md in this directory for the changes in this release.

 -- $maintainer  $(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")
END
install -D -m 644 packaging/debian/lintian-overrides "$root/usr/share/lintian/overrides/accord-lb"

mkdir "$root/DEBIAN"
cp packaging/debian/postinst packaging/debian/prerm packaging/debian/postrm "$root/DEBIAN/"
printf '%s\n' /etc/lb/lb.toml /etc/logrotate.d/accord-lb >"$root/DEBIAN/conffiles"

cat >"$root/DEBIAN/control" <<END
Package: accord-lb
Version: $version
Architecture: $arch
Maintainer: $maintainer
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: $depends
Recommends: ca-certificates, logrotate
Conflicts: live-build
Section: net
Priority: optional
Description: HTTP load balancer with built-in clustering
 Accord distributes HTTP requests over backends and checks their health.
 Backends can be added, drained and removed at runtime, and a cluster of
 instances shares these changes.
END
mkdir -p "$out"
# GitHub renames release files that contain "~", and SHA256SUMS would then not list them.
file=$out/accord-lb_$(echo "$version" | tr -d '~')_$arch.deb
dpkg-deb --root-owner-group -Zxz -z"${DEB_LEVEL:-6}" --build "$root" "$file" >/dev/null
echo "$file"
