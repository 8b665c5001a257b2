#!/usr/bin/env bash
# Runs a Kubernetes node from the files in the current directory: node.sh NAME KUBELET_FLAG…
# It must be process 1 of new mount, cgroup, UTS and process namespaces.
set -euo pipefail
[ $$ = 1 ]
hostname "$1"

# The kubelet changes kernel settings of the whole machine. Make that impossible, and show it the values that it wants.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
mount -t tmpfs tmpfs /run
for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done

# Mount the cgroups again, so that this node's group is their root.
hierarchies=$(findmnt --noheadings --raw --types cgroup --output TARGET,FS-OPTIONS || true)
umount --recursive --lazy /sys
mount -t sysfs sysfs /sys
mount -o remount,bind,ro /sys
if [ -n "$hierarchies" ]; then
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r path options; do mount --mkdir -t cgroup -o "$options" cgroup "$path"; done <<<"$hierarchies"
else
  # In version 2, a group that passes its controllers on must have no processes.
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  mkdir /sys/fs/cgroup/init && echo 1 >/sys/fs/cgroup/init/cgroup.procs
  sed -E 's/(\w+)/+\1/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi

mkdir lib log
mount --bind lib /var/lib
mount --bind log /var/log
mount --make-rshared /

containerd --config containerd.toml &
until [ -S containerd.sock ]; do sleep 0.1; done
kubelet --config kubelet.json "${@:2}" &
wait -n
