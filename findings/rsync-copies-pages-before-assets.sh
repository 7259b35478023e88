#!/usr/bin/env bash
# rsync 3.2.7 (as packaged in Debian 12)
#
# Expected: `rsync -a --delete new/ site/` copies files in name order, so `assets/app-2.js` arrives
# before the `index.html` that needs it, or it deletes old files last.
# Actual: A directory's files are copied before its subdirectories, and deletions in a directory
# happen before new files arrive. Briefly, the new page exists, but neither the new script nor
# the old one does.
#
#   -a --delete:                       a page without its script for 1.8 s
#   -a --delete-after --delay-updates: a page without its script for 0.0 s
#
# Behind a proxy: A visitor during that time gets a 404 for the script and an empty page. Caches
# store both, so the problem can outlast the deployment. The second line above is a fix. A better
# one is to deploy to a new directory and switch a link to it at the end.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq rsync=3.2.7-1+deb12u6 libpopt0 libxxhash0 2> log
for package in *.deb; do dpkg -x "$package" .; done
libraries=$(dirname "$(find "$work/usr/lib" -name 'libpopt.so.0')")

mkdir -p new/assets old/assets
echo '<script src="/assets/app-1.js"></script>' > old/index.html
echo > old/assets/app-1.js
echo '<script src="/assets/app-2.js"></script>' > new/index.html
head -c 4000000 /dev/urandom > new/assets/app-2.js

cat > deploy.py <<'DEPLOY'
import os
import shutil
import subprocess
import sys
import time

shutil.copytree("old", "site")
command = ["usr/bin/rsync", *sys.argv[1:], "--bwlimit=2000", "new/", "site/"]
broken = 0.0
with subprocess.Popen(command) as rsync:
    while rsync.poll() is None:
        with open("site/index.html") as page:
            script = page.read().split('"')[1]
        if not os.path.exists(f"site{script}"):
            broken += 0.01
        time.sleep(0.01)
assert rsync.returncode == 0
shutil.rmtree("site")
print(f"{' '.join(sys.argv[1:]) + ':':34} a page without its script for {broken:.1f} s")
DEPLOY
export LD_LIBRARY_PATH=$libraries
python3 deploy.py -a --delete | tee seen
python3 deploy.py -a --delete-after --delay-updates | tee -a seen
grep -q '^-a --delete: .* for [1-9]' seen
grep -q 'delay-updates: .* for 0.0 s' seen
