#!/bin/bash
# First process of a Kubernetes node: mounts the node's own files and cgroups, then runs its programs until one ends.
#
# It runs in its own namespaces, except that of users. $1 is the node's folder, see node.rs.
set -euo pipefail
hostname "$NODE"

# Mounts of the machine would stay in use here, for example the namespaces of other labs.
awk '$5 ~ "^/(run|sys)/" {print $5}' /proc/self/mountinfo | tac | xargs --no-run-if-empty umount --lazy

# The node's folders hide those of the machine, which may contain the programs. So these come first.
mount --bind "$LANDBRIDGE_PROGRAMS" "$1/opt/landbridge"
mount --bind "$KUBERNETES_PROGRAMS" "$1/opt/kubernetes"
mount --rbind "$1/opt" /opt
mount --bind "$1/log" /var/log
mount --bind "$1/lib" /var/lib
mount -t tmpfs tmpfs /run
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t bpf bpf /sys/fs/bpf

# The same hierarchies as on the machine. In each, the node's cgroup is the root.
cgroup2=/sys/fs/cgroup
if [ "$(wc -l < /proc/self/cgroup)" -gt 1 ]; then
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while IFS=: read -r _ controllers _; do
    case $controllers in
    '') cgroup2=/sys/fs/cgroup/unified ;;
    name=*) options=none,$controllers ;;&
    *) options=${options:-$controllers}
      folder=/sys/fs/cgroup/${controllers#name=}
      mkdir "$folder"
      mount -t cgroup -o "$options" cgroup "$folder"
      options= ;;
    esac
  done < /proc/self/cgroup
  mkdir -p $cgroup2
fi
mount -t cgroup2 cgroup2 $cgroup2
for controller in $(< $cgroup2/cgroup.controllers); do echo "+$controller" > $cgroup2/cgroup.subtree_control; done

# The kubelet and Cilium change these settings of the whole machine, one of them until a reboot.
while read -r setting value; do
  file=/run/${setting##*/}
  echo "$value" > "$file"
  mount --bind "$file" "/proc/sys/$setting"
done <<END
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/timer_migration 0
kernel/unprivileged_bpf_disabled 1
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
END
if [ -n "${DISTRIBUTION:-}" ]; then
  source /opt/etc/distribution.sh
  prepare_files
fi
# Containers see mounts that the kubelet adds later.
mount --make-rshared /

export PATH=/opt/kubernetes:$PATH
# Starts a command in the background. $1 is the name of its log.
run() { "${@:2}" >> "/var/log/$1.log" 2>&1 & }
containerd_prefix=()
kubelet_prefix=()
if [ -n "${DISTRIBUTION:-}" ]; then start_services; fi

run containerd "${containerd_prefix[@]}" containerd --config /opt/etc/containerd.toml
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done
ctr --namespace k8s.io images import /opt/etc/images.tar
if [ -n "${LANDBRIDGE_AGENT_NODE:-}" ]; then
  run landbridge-agent /opt/landbridge/landbridge-agent --cgroup $cgroup2
elif [ -e /opt/cni/bin/bridge ]; then
  # The settings of conntrack belong to the whole machine.
  run kube-proxy kube-proxy --kubeconfig /opt/etc/kubeconfig --proxy-mode nftables --conntrack-max-per-core 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
fi
run kubelet "${kubelet_prefix[@]}" kubelet --config /opt/etc/kubelet.yaml --kubeconfig /opt/etc/kubeconfig \
  --node-ip "$NODE_ADDRESSES"
wait -n || true
echo "a program of node $NODE has ended, and the node with it: see $1/log"
