#!/busybox sh
# The first process of a guest. If a step fails, the kernel panics, which ends the machine.
set -e
/busybox mkdir /bin /host /userland /layer /guest
/busybox --install -s /bin
export PATH=/bin
stty -onlcr

for module in /modules/*; do insmod "$module"; done
share() { mount -t 9p -o "trans=virtio,version=9p2000.L,msize=512000$3" "$1" "$2"; }
share host /host ,ro,cache=loose
# Only a guest of another architecture has its own programs. Otherwise, the folder stays empty.
if [ "$(uname -m)" != x86_64 ]; then share userland /userland ,ro,cache=loose; fi
mount -t tmpfs layer /layer
mkdir /layer/upper /layer/work
mount -t overlay -o lowerdir=/userland:/host,upperdir=/layer/upper,workdir=/layer/work root /guest

cd /guest
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t bpf bpf sys/fs/bpf
mount -t devtmpfs dev dev
mount -t tmpfs run run
mkdir -p run/job run/tmp dev/net usr/lib/modules
share job run/job
share modules usr/lib/modules ,ro,cache=loose
# What udev would do.
ln -s /proc/self/fd dev/fd
[ -e dev/net/tun ] || mknod dev/net/tun c 10 200
ip link set lo up
cp /busybox run/busybox

# After the switch, the kernel finds modprobe. The second stty waits until the console has sent all output.
exec switch_root /guest /run/busybox sh -c '
  TMPDIR=/run/tmp LANG=C.UTF-8 NO_COLOR=1 PATH=/usr/bin:/bin /bin/sh /run/job/command </dev/null
  echo $? >/run/job/status
  /run/busybox stty -onlcr
  echo 0 >/proc/sys/kernel/printk
  /run/busybox reboot -f'
