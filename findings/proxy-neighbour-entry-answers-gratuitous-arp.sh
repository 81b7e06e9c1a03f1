#!/usr/bin/env bash
# Linux 6.1 (Debian's 6.1.0-50-amd64): a host with a proxy neighbour entry (`ip neighbour add proxy`) replies to a gratuitous
# ARP request for that address. A host that has the address on its interface stays silent. So when a virtual IP fails over, a
# leftover proxy entry on the old host contradicts each announcement of the new host.
#
# Output seen, as the number of frames that the old host sends after one announcement:
#   own address: 0, proxy entry: 1
#
# Needs Debian 12 with busybox-static, iproute2 and qemu-system-x86.
set -euo pipefail

release=6.1.0-50-amd64
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

apt-get download -qq "linux-image-$release" 2>/dev/null
dpkg-deb -x linux-image-*.deb kernel

mkdir -p root/{proc,sys,run,var/run}
cp "$(command -v busybox)" "$(command -v ip)" root/
ldd root/ip | grep -o '/[^ ]*' | xargs cp --parents -t root
find kernel -name veth.ko -exec cp {} root/ \;

cat >root/init <<'END'
#!/busybox sh
/busybox mount -t proc proc /proc
/busybox mount -t sysfs sysfs /sys
/busybox insmod /veth.ko
echo 1 >/proc/sys/net/ipv4/ip_forward

/ip netns add new
/ip link add old type veth peer name new netns new
/ip link add elsewhere type veth
for link in lo old elsewhere veth0; do /ip link set $link up; done
/ip address add 192.0.2.1/24 dev old
/ip -n new address add 192.0.2.7/24 dev new
/ip -n new link set new up
echo 0 >/proc/sys/net/ipv4/neigh/old/proxy_delay

count_replies() {
    counter=/sys/class/net/old/statistics/tx_packets
    read -r before <$counter
    /ip netns exec new /busybox arping -q -U -c 1 -w 2 -I new 192.0.2.7
    read -r after <$counter
    echo $((after - before))
}

/ip address add 192.0.2.7/32 dev old
own=$(count_replies)
/ip address delete 192.0.2.7/32 dev old

/ip route add 192.0.2.7/32 dev elsewhere
/ip neighbour add proxy 192.0.2.7 dev old
echo "own address: $own, proxy entry: $(count_replies)"
/busybox poweroff -f
END
chmod +x root/init
(cd root && find . | busybox cpio -o -H newc 2>/dev/null) >initramfs

timeout 180 qemu-system-x86_64 -m 256 -nographic -no-reboot -nic none -kernel "kernel/boot/vmlinuz-$release" \
    -initrd initramfs -append "console=ttyS0 quiet panic=-1 ipv6.disable=1" </dev/null >console

seen=$(grep -ao 'own address: [0-9]*, proxy entry: [0-9]*' console)
echo "Linux $release: $seen"
[ "$seen" = "own address: 0, proxy entry: 1" ]
