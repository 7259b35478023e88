#!/usr/bin/env bash
# keepalived 2.2.7 (Debian 12), IPv6 with `unicast_peer`. Needs root, ip and keepalived's shared libraries.
#
# Expected: If the link comes up after keepalived has started, the VRRP instance starts then.
# Actual: With multicast, it does. With a link-local unicast peer, the first bind fails, and the instance
# stays in the state FAULT, although the config names no source address.
#
#   multicast: holds the address
#   unicast: no address
#
# Behind a proxy: A machine whose network is late during a boot never takes the virtual address.
# `unicast_src_ip` together with the sysctl net.ipv6.ip_nonlocal_bind=1 avoids that.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
cd "$work"
apt-get download -qq 'keepalived=1:2.2.7-1+b2' > log 2>&1
dpkg -x keepalived*.deb root

observe() {
    cat > keepalived.conf <<CONF
vrrp_instance late {
    interface eth0
    virtual_router_id 1
    advert_int 1
    $1
    virtual_ipaddress {
        fd00::100
    }
}
CONF
    unshare -n bash -es <<'INSIDE'
ip link add other up type veth peer eth0
root/usr/sbin/keepalived -nlGP -f "$PWD/keepalived.conf" -p "$PWD/pid" -r "$PWD/vrrp.pid" 2>> log &
trap 'kill $!; wait' EXIT
sleep 5
ip link set eth0 up
sleep 15
if [ -n "$(ip address show to fd00::100)" ]; then echo "holds the address"; else echo "no address"; fi
INSIDE
}

multicast=$(observe "")
unicast=$(observe $'unicast_peer {\nfe80::2\n}')
echo "multicast: $multicast"
echo "unicast: $unicast"
[ "$multicast" = "holds the address" ] && [ "$unicast" = "no address" ] && grep -q "bind unicast_src" log
