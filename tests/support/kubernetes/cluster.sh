#!/bin/sh
# A real single-node Kubernetes for tests. It needs root and cgroups v1, but no image registry.
#
#   cluster.sh check            list missing prerequisites and how to install them
#   cluster.sh up DIR           start a cluster with its state in DIR, a new or empty directory
#   cluster.sh hold DIR         start a cluster, and stop it when standard input closes
#   cluster.sh load DIR IMAGE   load an image from the local Docker engine
#   cluster.sh volumes DIR      add 40 persistent volumes; volumes are never reused
#   cluster.sh down DIR         stop the cluster and delete its state, except DIR/log
#
#   KUBE_BIN        directory of kube-apiserver, kubelet, kubectl, coredns …   (default: the PATH)
#   KUBE_CNI        directory of the bridge, host-local and loopback plugins   (default: /usr/lib/cni)
#   KUBE_DNS_CACHE  CoreDNS's cache TTL in seconds, up to 30                   (default: 0)
#   KUBE_STORE      the API server's --etcd-… options for an external store    (default: start etcd)
#   KUBE_NETNS      path of that store's network namespace, which is joined    (default: a new one)
#
# The cluster has its own mounts, processes, cgroups and network, with no route to the outside.
# It pulls no images, and enforces neither NetworkPolicies nor volume sizes.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
node=10.244.0.1 # the address of the node, which is also the pods' gateway and name server
PATH=${KUBE_BIN:+$KUBE_BIN:}$PATH:/usr/sbin:/sbin
: "${KUBE_CNI:=/usr/lib/cni}" "${KUBE_DNS_CACHE:=0}" "${KUBE_STORE:=}" "${KUBE_NETNS:=}"

fail() { echo "cluster.sh: $*" >&2; exit 1; }

# Print the pid of the cluster's init process, if it is running. The command line is checked because
# the pid may have been reused.
init_pid() {
    pid=$(cat "$dir/pid" 2>/dev/null) &&
        tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF "inside $dir " && echo "$pid"
}

await() { # DESCRIPTION COMMAND…: retry the command for up to two minutes.
    description=$1 deadline=$(($(date +%s) + 120))
    shift
    until "$@" >/dev/null 2>&1; do
        [ ! -s "$dir/exited" ] || fail "$(head -1 "$dir/exited") has exited: see $dir/log"
        [ "$(date +%s)" -lt "$deadline" ] || fail "timed out waiting for $description: see $dir/log"
        sleep 0.5
    done
}

cluster_ctr() { nsenter -t "$(init_pid)" -m -p ctr --address /run/containerd/containerd.sock -n k8s.io "$@"; }

# ---- files

make_keys() { # One certificate serves every part of Kubernetes, as server and as administrator.
    new_cert="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    $new_cert -subj /CN=authority -keyout ca.key -out ca.crt
    $new_cert -subj /O=system:masters/CN=admin -keyout all.key -out all.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
        -addext "subjectAltName=IP:$node,IP:10.96.0.1,DNS:kubernetes.default.svc"
    openssl genrsa -out accounts.key 2048
}

make_pause_image() (
    mkdir pause && cd pause
    cc -Os -static -o pause "$here/pause.c"
    tar -cf layer.tar pause
    printf '{"architecture": "%s", "os": "linux", "config": {"Entrypoint": ["/pause"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
        "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')" \
        "$(sha256sum layer.tar | cut -d' ' -f1)" >config.json
    echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
    tar -cf ../pause.tar manifest.json config.json layer.tar
)

write_configs() {
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$node:6443", certificate-authority: ca.crt}}]
users: [{name: admin, user: {client-certificate: all.crt, client-key: all.key}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true # without CAP_SYS_RESOURCE, no process may lower its score
  disable_apparmor = true
  cni = {bin_dir = "$KUBE_CNI", conf_dir = "$dir/etc/cni"}
END
    mkdir cni
    cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.244.0.0/16", "routes": [{"dst": "0.0.0.0/0", "gw": "$node"}]}}]}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: ca.crt}}
tlsCertFile: all.crt
tlsPrivateKeyFile: all.key
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/volume-plugins
imageGCHighThresholdPercent: 100 # an image that is deleted cannot be pulled again
evictionHard: {memory.available: 100Mi}
END
    cat >Corefile <<END
. {
    bind $node
    template ANY ANY {
        rcode NXDOMAIN
    }
}
cluster.local {
    bind $node
    ready $node:8181
    kubernetes cluster.local {
        kubeconfig $dir/etc/kubeconfig test
        ttl 30
    }
    $([ "$KUBE_DNS_CACHE" -eq 0 ] || echo "cache $KUBE_DNS_CACHE")
    loadbalance
}
END
    cat >kube-proxy.yaml <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $dir/etc/kubeconfig}
clusterCIDR: 10.244.0.0/16
oomScoreAdj: 0
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s} # leave the kernel's limits alone
END
}

describe_volumes() { # The volumes are `local` because the kubelet ignores fsGroup for `hostPath`.
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    count=$(ls "$dir/volumes" | wc -l)
    for n in $(seq $((count + 1)) $((count + 40))); do
        mkdir -p "$dir/volumes/v$n/lost+found" # like a new ext4 file system
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: v$n}
spec:
  storageClassName: standard
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $dir/volumes/v$n}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
END
    done
}

write_wrappers() {
    cat >"$dir/run" <<END
#!/bin/sh
export KUBECONFIG="$dir/etc/kubeconfig" KUBECACHEDIR="$dir/cache"
exec nsenter --net="/proc/\$(cat "$dir/pid")/ns/net" "\$@"
END
    printf '#!/bin/sh\nexec "%s/run" "%s" "$@"\n' "$dir" "$(command -v kubectl)" >"$dir/kubectl"
    chmod +x "$dir/run" "$dir/kubectl"
}

# ---- the node

# In each hierarchy, make a cgroup below the caller's, so that the caller's limits still hold.
make_cgroups() {
    name=kube-$(echo "$dir" | cksum | cut -d' ' -f1)
    while IFS=: read -r _ controllers path; do
        parent=/sys/fs/cgroup/${controllers#name=}${path%/}
        [ -n "$controllers" ] || continue
        echo "$controllers $parent/$name" >>"$dir/cgroups"
        mkdir -p "$parent/$name"
        [ "$controllers" != cpuset ] || for file in cpuset.cpus cpuset.mems; do
            cat "$parent/$file" >"$parent/$name/$file"
        done
    done </proc/self/cgroup
}

enter() {
    while read -r _ path; do echo $$ >"$path/cgroup.procs"; done <"$dir/cgroups"
    unshare="unshare --net"
    [ -z "$KUBE_NETNS" ] || unshare="nsenter --net=$KUBE_NETNS unshare"
    $unshare --mount --pid --uts --ipc --cgroup --fork sh "$here/cluster.sh" inside "$dir" || true
    echo "the node" >>"$dir/exited"
}

isolate() {
    read -r pid _ </proc/self/stat # /proc is still the host's, so this is the pid on the host
    mount -t proc proc /proc
    # The kernel's settings are read-only, except those of this network.
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    # The kubelet requires these values. Fake them with plain files, to leave the host unchanged.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$dir/etc/sysctl-$(basename "${setting%=*}")
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    # The cluster's cgroups are the only ones that can be seen.
    umount --recursive --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r controllers _; do
        mount_point=/sys/fs/cgroup/${controllers#name=}
        mkdir "$mount_point"
        mount -t cgroup -o "$(echo "$controllers" | sed 's/^name=/none,name=/')" cgroup "$mount_point"
    done <"$dir/cgroups"
    # Give containerd and the kubelet private state directories, so they cannot affect Docker.
    mount -t tmpfs tmpfs /run
    mount --bind "$dir/lib" /var/lib
    mount --bind "$dir/log" /var/log
    mount --make-rshared /
    hostname node

    ip link set lo up
    ip link add pods address 02:00:00:00:00:01 type bridge
    ip address add "$node/16" dev pods
    ip link set pods up
    ip route add 10.96.0.0/16 dev pods
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
    echo "$pid" >"$dir/pid"
}

start() { # NAME COMMAND…
    name=$1
    shift
    { "$@" >"$dir/log/$name.log" 2>&1 || true; echo "$name" >>"$dir/exited"; } &
}

# The init process of the new namespaces. When it exits, the kernel kills all other processes.
inside() {
    isolate
    cd "$dir/etc"
    export KUBECONFIG="$dir/etc/kubeconfig" KUBECACHEDIR="$dir/cache"
    start containerd containerd --config containerd.toml
    [ -n "$KUBE_STORE" ] || start etcd etcd --data-dir /run/etcd
    start kube-apiserver kube-apiserver ${KUBE_STORE:---etcd-servers http://127.0.0.1:2379} \
        --advertise-address $node --service-cluster-ip-range 10.96.0.0/16 --authorization-mode RBAC \
        --client-ca-file ca.crt --tls-cert-file all.crt --tls-private-key-file all.key \
        --kubelet-client-certificate all.crt --kubelet-client-key all.key \
        --kubelet-preferred-address-types InternalIP --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
    await containerd ctr -n k8s.io images import pause.tar
    await "the API server" kubectl get --raw /readyz
    controller_options="--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    start kube-controller-manager kube-controller-manager $controller_options --root-ca-file ca.crt \
        --service-account-private-key-file accounts.key --flex-volume-plugin-dir /var/lib/volume-plugins
    start kube-scheduler kube-scheduler $controller_options
    start kubelet kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip $node
    start coredns coredns -conf Corefile
    await "the node" kubectl get node node
    start kube-proxy kube-proxy --config kube-proxy.yaml
    wait
}

# ---- the commands

missing() { for program; do command -v "$program" >/dev/null || printf ' %s' "$program"; done; }

check() {
    kind_hint="Use a cluster of kind instead:
  kind create cluster
  make kubernetes-test KUBE_CLUSTER=kubeconfig KUBE_LOAD='kind load docker-image'"
    [ -d /sys/fs/cgroup/memory ] || fail "this needs cgroups v1, which this machine lacks. $kind_hint"
    [ "$(id -u)" -eq 0 ] || fail "this needs root. $kind_hint"
    debian=$(missing containerd ctr runc "$KUBE_CNI/bridge" iptables ip conntrack openssl cc)
    [ -n "$KUBE_STORE" ] || debian=$debian$(missing etcd)
    conda=$(missing kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl \
        coredns helm)
    # Debian's containerd is 1.6, and no kubelet after 1.34 was tried with it.
    [ -z "$debian$conda" ] || fail "programs are missing:$debian$conda. To get them:${debian:+
  apt-get install containerd runc containernetworking-plugins etcd-server iptables iproute2 \\
      conntrack openssl gcc libc6-dev}${conda:+
  micromamba create -y -p ~/kube -c conda-forge kubernetes-server=1.34 kubernetes-client=1.34 \\
      coredns kubernetes-helm
  export KUBE_BIN=~/kube/bin}"
}

launch() { # The cluster stops when this script exits, unless the caller clears the EXIT trap.
    check
    case $dir in /run/* | /var/lib/* | /var/log/* | *[!A-Za-z0-9/._-]*) fail "choose a directory other than $dir" ;; esac
    mkdir -p "$dir"
    [ -z "$(ls -A "$dir" | grep -vx log)" ] || fail "$dir is not empty; if it has a cluster: cluster.sh down $dir"
    rm -rf "$dir/log/pods" "$dir/log/containers"
    mkdir -p "$dir/lib" "$dir/log" "$dir/volumes"
    mkdir -m 0700 "$dir/etc"
    : >"$dir/cgroups"
    trap down EXIT
    trap 'exit 130' HUP INT PIPE TERM
    cd "$dir/etc"
    make_keys 2>"$dir/log/openssl.log"
    make_pause_image
    write_configs
    write_wrappers
    make_cgroups
    setsid sh "$here/cluster.sh" enter "$dir" </dev/null >"$dir/log/node.log" 2>&1 &
    await "the API server" "$dir/kubectl" get --raw /readyz
    volumes
    await "the node" "$dir/kubectl" wait --for=condition=Ready --timeout=1s node/node
    await "the controllers" "$dir/kubectl" get serviceaccount/default configmap/kube-root-ca.crt
    await "kube-proxy" "$dir/kubectl" --server https://10.96.0.1 --request-timeout 1s get --raw /readyz
    await "CoreDNS" "$dir/kubectl" --server "http://$node:8181" --request-timeout 1s get --raw /ready
}

up() {
    launch
    trap - EXIT
    echo "Kubernetes runs. Its network has no route to this machine's, so use these commands:"
    echo "  $dir/kubectl get nodes"
    echo "  $dir/run COMMAND      any program in the node's network, with KUBECONFIG; the node is $node"
}

# Standard input closes when the parent process exits, even if the parent is killed.
hold() {
    launch
    echo up
    cat >/dev/null
}

load() {
    init_pid >/dev/null || fail "no cluster runs in $dir"
    docker save "$1" | cluster_ctr images import -
}

volumes() {
    init_pid >/dev/null || fail "no cluster runs in $dir"
    describe_volumes | "$dir/kubectl" apply -f - >/dev/null
}

down() {
    [ -f "$dir/cgroups" ] || return 0
    while read -r _ path; do
        tries=0
        while [ -d "$path" ] && ! find "$path" -depth -type d -delete 2>/dev/null; do
            xargs -r kill -KILL <"$path/cgroup.procs" 2>/dev/null || true # killing init kills all pods
            [ $((tries += 1)) -lt 150 ] || fail "the cgroup $path still has processes"
            sleep 0.2
        done
    done <"$dir/cgroups"
    (cd "$dir" && rm -rf cache cgroups exited etc kubectl lib pid run volumes)
}

case ${1:-}:$# in
check:1) check ;;
up:2 | hold:2 | load:3 | volumes:2 | down:2 | enter:2 | inside:2)
    dir=$(realpath -m "$2") && "$1" "${3:-}"
    ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2 && exit 2 ;;
esac
