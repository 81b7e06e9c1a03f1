#!/usr/bin/env bash
# Linux 6.1 (Debian's 6.1.0-50-amd64): on a VLAN interface, BPF programs still read the VLAN ID from `vlan_tci`, although the
# kernel has removed the tag. Only `vlan_present` is cleared. A program that takes a non-zero ID for a tag therefore mistakes
# every packet that a VLAN interface receives for a packet of another VLAN.
#
# Output seen, for a frame of VLAN 7:
#   vlan_present=0 vlan_tci=7
#
# Needs Debian 12 with gcc, busybox-static and qemu-system-x86.
set -euo pipefail

release=6.1.0-50-amd64
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

apt-get download -qq "linux-image-$release" 2>/dev/null
dpkg-deb -x linux-image-*.deb kernel

mkdir root
cp "$(command -v busybox)" root/
modules="llc stp garp mrp 8021q veth"
for module in $modules; do
    find kernel -name "$module.ko" -exec cp {} root/ \;
done

cat >probe.c <<'END'
#include <arpa/inet.h>
#include <linux/filter.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <stdio.h>
#include <string.h>

/* Sends a frame across the VLAN. The receiver's filter cuts it to 100 bytes plus the value of the field. */
static long read_field(int field) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, SKF_AD_OFF + field),
        BPF_STMT(BPF_ALU | BPF_ADD | BPF_K, 100),
        BPF_STMT(BPF_RET | BPF_A, 0),
    };
    struct sock_fprog filter = {3, code};
    struct sockaddr_ll address = {AF_PACKET, htons(ETH_P_802_EX1), if_nametoindex("veth1.7"), .sll_halen = 6};
    char frame[500] = {0};

    int receiver = socket(AF_PACKET, SOCK_DGRAM, 0);
    setsockopt(receiver, SOL_SOCKET, SO_ATTACH_FILTER, &filter, sizeof filter);
    bind(receiver, (struct sockaddr *)&address, sizeof address);

    address.sll_ifindex = if_nametoindex("veth0.7");
    memset(address.sll_addr, 0xff, 6);
    sendto(socket(AF_PACKET, SOCK_DGRAM, 0), frame, sizeof frame, 0, (struct sockaddr *)&address, sizeof address);

    return recv(receiver, frame, sizeof frame, 0) - 100;
}

int main(void) {
    printf("vlan_present=%ld vlan_tci=%ld\n", read_field(SKF_AD_VLAN_TAG_PRESENT), read_field(SKF_AD_VLAN_TAG));
}
END
gcc -static -o root/probe probe.c

cat >root/init <<END
#!/busybox sh
for module in $modules; do /busybox insmod /\$module.ko; done
/busybox ip link add type veth
for parent in veth0 veth1; do /busybox ip link set \$parent up; done
for parent in veth0 veth1; do
    /busybox ip link add link \$parent name \$parent.7 type vlan id 7
    /busybox ip link set \$parent.7 up
done
/probe
/busybox poweroff -f
END
chmod +x root/init
(cd root && find . | busybox cpio -o -H newc 2>/dev/null) >initramfs

timeout 180 qemu-system-x86_64 -m 256 -nographic -no-reboot -nic none -kernel "kernel/boot/vmlinuz-$release" \
    -initrd initramfs -append "console=ttyS0 quiet panic=-1" </dev/null >console

seen=$(grep -ao 'vlan_present=[0-9-]* vlan_tci=[0-9-]*' console)
echo "Linux $release: $seen"
[ "$seen" = "vlan_present=0 vlan_tci=7" ]
