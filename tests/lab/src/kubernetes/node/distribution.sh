# What sets the nodes of $DISTRIBUTION apart. node.sh calls these functions, see also distribution.rs.

# Talos runs a DNS cache on each node, to which CoreDNS forwards the queries for external names.
HOST_DNS=169.254.116.108

# Changes the node's files and mounts.
prepare_files() {
  # By now, /var/lib is the node's own. Stay out of /var/lib/landbridge, which an uninstallation deletes.
  local etc=/var/lib/etc

  # The node gets its own /etc, so that it can have the usual directory for CNI configurations.
  mkdir -p "$etc/upper" "$etc/work"
  mount -t overlay -o "lowerdir=/etc,upperdir=$etc/upper,workdir=$etc/work" overlay /etc

  # The node must not see the CNI configurations of the machine.
  mkdir -p "$etc/cni/net.d" /etc/cni
  mount --bind "$etc/cni" /etc/cni
  sed --in-place 's|"/opt/cni/net.d"|"/etc/cni/net.d"|' /opt/etc/containerd.toml

  case $DISTRIBUTION in
  kind)
    # In a container, systemd does not mount the BPF filesystem.
    umount /sys/fs/bpf
    mount -o remount,bind,ro /sys
    ;;
  talos)
    rm -f /etc/os-release /etc/resolv.conf
    echo 'PRETTY_NAME="Talos (v1.12.6)"' > /etc/os-release
    echo "nameserver $HOST_DNS" > /etc/resolv.conf

    # Only /etc/cni, /opt, /run and /var are writable.
    mount -t tmpfs tmpfs /etc/cni
    mkdir /etc/cni/net.d
    mount -t tmpfs tmpfs /tmp
    mkdir -p /var/lib/kubelet
    mount --bind /var/lib/kubelet /var/lib/kubelet
    mount -o remount,bind,ro /etc
    mount -o remount,bind,ro /
    ;;
  esac
}

# Starts the node's services, and sets the commands that containerd and the kubelet are started with.
start_services() {
  if [ -n "${LOCAL_API_PORT:-}" ]; then
    run api-proxy socat "TCP4-LISTEN:$LOCAL_API_PORT,bind=127.0.0.1,fork,reuseaddr" "TCP4:$API_SERVER"
  fi
  [ "$DISTRIBUTION" = talos ] || return 0

  ip address replace $HOST_DNS/32 dev lo scope host
  printf '%s\n' '.:53 {' "bind $HOST_DNS" 'hosts {' '192.0.2.53 outside.example' '}' '}' > /run/Corefile
  run host-dns coredns -conf /run/Corefile

  # No container can load kernel modules or restart the node.
  containerd_prefix=(setpriv --bounding-set -sys_module,-sys_boot)

  # The kubelet runs in a container that lacks most directories of the node. So what it checks or
  # creates for a hostPath volume is not what containerd mounts.
  mkdir -p /var/lib/landbridge
  kubelet_prefix=(unshare --mount --propagation unchanged bash -ec '
    mount --make-slave /opt
    mount --make-slave /var/lib
    mount -t tmpfs tmpfs /opt/cni
    mount -t tmpfs tmpfs /var/lib/landbridge
    exec "$@"' kubelet)
}
