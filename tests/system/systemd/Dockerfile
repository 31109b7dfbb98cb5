# A host that boots systemd and has the prerequisites of the installation guide, but not dkv.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
    dbus make openssh-client openssh-server procps systemd
# These units would configure the kernel or the devices, which belong to the Docker host.
RUN systemctl mask systemd-udevd.service systemd-udev-trigger.service systemd-sysctl.service \
    systemd-modules-load.service modprobe@.service systemd-binfmt.service systemd-pstore.service \
    systemd-random-seed.service systemd-remount-fs.service systemd-logind.service \
    proc-sys-fs-binfmt_misc.automount proc-sys-fs-binfmt_misc.mount dev-hugepages.mount \
    sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount \
    sys-fs-fuse-connections.mount getty.target console-getty.service timers.target
RUN ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519 \
    && cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys \
    && echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts
RUN echo 'session optional pam_umask.so umask=077' >>/etc/pam.d/sshd
ENV container=docker
WORKDIR /root
# Docker mounts cgroups read-only. In a private cgroup namespace, the new mount contains only the
# container's own cgroup.
CMD umount --recursive /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup \
    && exec /lib/systemd/systemd
