#!/bin/sh
# Makes accord-lb_VERSION_ARCH.deb, for the Debian release that it is made on.
# What Accord stands on comes along, as requirements/ pins it: Debian's own is too old.
# `make deb` calls this; $1: a Python environment with uv and hatchling, $2: where to put it.
# WHEEL: one that was made already. RELEASE, PYTHON: for another release of Debian, an interpreter
# of the same version as that one's.
set -eu
umask 022
cd "$(dirname "$0")/../.."
venv=$1 out=$2
python=${PYTHON:-/usr/bin/python3} home=/usr/lib/accord-lb
release=${RELEASE:-$(. /etc/os-release && echo "$VERSION_ID")}
# The time of all files: the commit's, where this is a checkout.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
root=$stage/root

python_of_debian=$("$python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')
# A candidate sorts before its release, and a release of Debian before the next.
version=$("$venv/bin/python" -c 'import lb; print(lb.__version__.replace("rc", "~rc"))')+deb$release
if [ -z "${WHEEL:-}" ]; then
  # Compiled code is of one Python: where Debian's is another than the environment's, there is none.
  "$venv/bin/python" -c "import sys; sys.exit('python%d.%d' % sys.version_info[:2] != '$python_of_debian')" \
    || export ACCORD_COMPILE=0
  "$venv/bin/python" -m hatchling build -t wheel -d "$stage/wheel" >/dev/null
  WHEEL=$(echo "$stage"/wheel/*.whl)
fi

# An environment of Debian's own Python, moved to where it will lie.
"$python" -m venv --without-pip --symlinks "$root$home"
# By uv: pip takes half a minute to read the index. As copies, which may be stripped.
install="$venv/bin/uv pip install --quiet --python $root$home/bin/python --no-deps"
install="$install --link-mode copy --no-installer-metadata"
awk -f packaging/brought.awk requirements/run.txt requirements/dev.txt >"$stage/brought.txt"
$install --require-hashes --requirement "$stage/brought.txt"
$install --no-index "$WHEEL"
find "$root$home/bin" -type f ! -name lb -delete
rm -rf "$root$home/include" "$root$home/.lock"
# Nothing tells of the folder that it was made in, so two builds are alike.
sed -i '\|^\.\./|d' "$root$home"/lib/*/site-packages/*.dist-info/RECORD
sed -i "s|$root||g" "$root$home/bin/lb" "$root$home/pyvenv.cfg"
find "$root$home" -name '*.so' -exec strip --strip-unneeded {} + &  # As Debian's own tools do it.
"$root$home/bin/python" -m compileall -q -j 0 -s "$root" --invalidation-mode unchecked-hash \
  "$root$home/lib"
wait $!

mkdir -p "$root/usr/bin" "$root/usr/lib/systemd/system" "$root/etc/lb" "$root/etc/logrotate.d"
ln -s "..${home#/usr}/bin/lb" "$root/usr/bin/lb"
cp conf/lb.service conf/lb.socket "$root/usr/lib/systemd/system/"
cp conf/lb.toml "$root/etc/lb/lb.toml"
cp packaging/debian/logrotate "$root/etc/logrotate.d/accord-lb"
lb="$root$home/bin/python -P -m lb.cli"
completion() { mkdir -p "$root$(dirname "$2")" && $lb completion "$1" >"$root$2"; }
completion bash /usr/share/bash-completion/completions/lb
completion zsh /usr/share/zsh/vendor-completions/_lb
completion fish /usr/share/fish/vendor_completions.d/lb.fish
mkdir -p "$root/usr/share/man/man1" "$root/usr/share/doc/accord-lb"
"$root$home/bin/python" packaging/manual.py | gzip -9n >"$root/usr/share/man/man1/lb.1.gz"
"$root$home/bin/python" packaging/bill.py >"$root/usr/share/doc/accord-lb/sbom.cdx.json"
cp -r README.md CHANGELOG.md docs conf "$root/usr/share/doc/accord-lb/"
cp LICENSE "$root/usr/share/doc/accord-lb/copyright"

mkdir "$root/DEBIAN"
cp packaging/debian/postinst packaging/debian/prerm packaging/debian/postrm "$root/DEBIAN/"
printf '%s\n' /etc/lb/lb.toml /etc/logrotate.d/accord-lb >"$root/DEBIAN/conffiles"
# From here on it is an environment of that release's own Python.
rm "$root$home"/bin/python*
ln -s "/usr/bin/$python_of_debian" "$root$home/bin/python"
sed -i 's|^home = .*|home = /usr/bin|; /^executable/d; /^command/d' "$root$home/pyvenv.cfg"

arch=$(dpkg --print-architecture)
cat >"$root/DEBIAN/control" <<END
Package: accord-lb
Version: $version
Architecture: $arch
Maintainer: The Accord authors
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: $python_of_debian
Recommends: logrotate
Conflicts: live-build
Section: net
Priority: optional
Description: HTTP load balancer whose instances agree on their backends
 It stands in front of services, spreads requests over them, checks their health, and lets
 backends be added, drained and removed while it runs.
END
mkdir -p "$out"
dpkg-deb --root-owner-group -Zzstd -z"${DEB_LEVEL:-9}" --build "$root" "$out" >/dev/null
echo "$out/accord-lb_${version}_$arch.deb"
