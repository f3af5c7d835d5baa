# Runs in a chroot of the virtual machine's root file system. `vm::configure` sets the variables.

mount -t proc proc /proc
mount -t tmpfs run /run

systemd-machine-id-setup 2> /dev/null
echo "$NAME" > /etc/hostname
echo "127.0.0.1 localhost $NAME" > /etc/hosts
cat > /etc/systemd/network/eth0.network << END
[Match]
Name=eth0

[Network]
Address=$ADDRESS/24
Gateway=$ROUTER
LinkLocalAddressing=no
END
echo br_netfilter > /etc/modules-load.d/kubernetes.conf
echo net.ipv4.ip_forward=1 > /etc/sysctl.d/kubernetes.conf

mkdir -p /root/.ssh
echo "$SSH_KEY" > /root/.ssh/authorized_keys

echo "/var/lib/node $NODE_DIR none bind" > /etc/fstab
# containerd runs from Debian's own unit.
ln -sf "$NODE_DIR/containerd.toml" /etc/containerd/config.toml

# Importing the images after the boot would take minutes in an emulator.
mount --mkdir "$NODE_DIR"
containerd --log-level=fatal &
until [ -S /run/containerd/containerd.sock ]; do
    kill -0 $!
    sleep 0.1
done
for archive in /images/*; do
    ctr --namespace k8s.io images import "$archive" > /dev/null
done
kill $!
wait
rm -r /images

add_service() {
    cat > "/etc/systemd/system/$1.service" << END
[Unit]
After=containerd.service

[Service]
ExecStart=$2
Environment=GOGC=400
Restart=always

[Install]
WantedBy=multi-user.target
END
}
# Statistics of containers and volumes are expensive in an emulator.
echo 'localStorageCapacityIsolation: false' >> "$NODE_DIR/kubelet.yaml"
add_service kubelet "$KUBELET --housekeeping-interval=5m"
add_service kube-proxy "$KUBE_PROXY"

systemctl --quiet enable systemd-networkd kubelet kube-proxy
# A tmpfs would hide the credentials if the target directory is below /tmp.
systemctl --quiet mask tmp.mount
# A shutdown waits this long for the cluster's pause containers, which ignore SIGTERM.
echo DefaultTimeoutStopSec=20 >> /etc/systemd/system.conf

# The rest only saves time in an emulator. The removed profiles are for desktop applications.
find /etc/apparmor.d -maxdepth 1 -type f ! -name runc -delete
systemctl --quiet mask timers.target getty.target getty-static.service serial-getty@.service \
    modprobe@.service systemd-logind.service
/usr/lib/systemd/systemd-update-done
echo 'UsePAM no' > /etc/ssh/sshd_config.d/no-pam.conf
# Each context switch flushes the emulator's caches, so time slices are long.
echo 'w /sys/kernel/debug/sched/base_slice_ns - - - - 20000000' > /etc/tmpfiles.d/scheduler.conf
