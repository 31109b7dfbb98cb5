#!/bin/sh
# A real Kubernetes of one node, for tests. It needs root and cgroups v1, and no registry.
#
#   cluster.sh check            say what this machine lacks for it, and how to get that
#   cluster.sh up DIR           start it; DIR is a new or empty folder, and gets all of its files
#   cluster.sh hold DIR         start it, and end it when standard input ends
#   cluster.sh load DIR IMAGE   give it an image that Docker has
#   cluster.sh volumes DIR      give it 40 more volumes; none is used twice
#   cluster.sh down DIR         end it and delete its data; DIR/log stays
#
#   KUBE_BIN        the folder of kube-apiserver, kubelet, kubectl, coredns …  (default: the PATH)
#   KUBE_CNI        the folder of the plugins bridge, host-local and loopback  (default: /usr/lib/cni)
#   KUBE_DNS_CACHE  for how many seconds CoreDNS repeats an answer, up to 30   (default: 0)
#   KUBE_STORE      the API server's options --etcd-… for a store that runs    (default: start etcd)
#   KUBE_NETNS      the file of that store's network namespace, to run in      (default: a new one)
#
# The cluster has its own network without a route out, and its own mounts, processes and cgroups.
# It pulls no image, and enforces neither a NetworkPolicy nor the size of a volume.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
node=10.244.0.1 # the address of the node, which is also the pods' gateway and name server
PATH=${KUBE_BIN:+$KUBE_BIN:}$PATH:/usr/sbin:/sbin
: "${KUBE_CNI:=/usr/lib/cni}" "${KUBE_DNS_CACHE:=0}" "${KUBE_STORE:=}" "${KUBE_NETNS:=}"

fail() { echo "cluster.sh: $*" >&2; exit 1; }

# The pid of the cluster's first process, if it runs. A pid alone could be another process by now.
first() {
    pid=$(cat "$dir/pid" 2>/dev/null) &&
        tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF "inside $dir " && echo "$pid"
}

await() { # WHAT COMMAND…, for two minutes at most
    what=$1 end=$(($(date +%s) + 120))
    shift
    until "$@" >/dev/null 2>&1; do
        [ ! -s "$dir/ended" ] || fail "$(head -1 "$dir/ended") has ended: see $dir/log"
        [ "$(date +%s)" -lt "$end" ] || fail "waited in vain for $what: see $dir/log"
        sleep 0.5
    done
}

ctr_() { nsenter -t "$(first)" -m -p ctr --address /run/containerd/containerd.sock -n k8s.io "$@"; }

# ---- files

make_keys() { # One certificate serves every part of Kubernetes, as server and as administrator.
    new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    $new -subj /CN=authority -keyout ca.key -out ca.crt
    $new -subj /O=system:masters/CN=admin -keyout all.key -out all.crt -CA ca.crt -CAkey ca.key \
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

make_settings() {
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

describe_volumes() { # Of type local, for the kubelet applies fsGroup to these, and not to hostPath.
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    had=$(ls "$dir/volumes" | wc -l)
    for n in $(seq $((had + 1)) $((had + 40))); do
        mkdir -p "$dir/volumes/v$n/lost+found" # as a new ext4 has it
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

make_commands() {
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
    echo "the node" >>"$dir/ended"
}

isolate() {
    read -r pid _ </proc/self/stat # /proc is still the machine's, so this is the pid outside
    mount -t proc proc /proc
    # The kernel's settings are read-only, except those of this network.
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    # The kubelet insists on these values. It finds them in plain files.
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
        at=/sys/fs/cgroup/${controllers#name=}
        mkdir "$at"
        mount -t cgroup -o "$(echo "$controllers" | sed 's/^name=/none,name=/')" cgroup "$at"
    done <"$dir/cgroups"
    # The usual places of containerd and the kubelet are private, so Docker's are out of reach.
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
    { "$@" >"$dir/log/$name.log" 2>&1 || true; echo "$name" >>"$dir/ended"; } &
}

# The first process of the new namespaces. When it ends, the kernel ends all others.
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
    alone="--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    start kube-controller-manager kube-controller-manager $alone --root-ca-file ca.crt \
        --service-account-private-key-file accounts.key --flex-volume-plugin-dir /var/lib/volume-plugins
    start kube-scheduler kube-scheduler $alone
    start kubelet kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip $node
    start coredns coredns -conf Corefile
    await "the node" kubectl get node node
    start kube-proxy kube-proxy --config kube-proxy.yaml
    wait
}

# ---- the commands

missing() { for program; do command -v "$program" >/dev/null || printf ' %s' "$program"; done; }

check() {
    kind="Use a cluster of kind instead:
  kind create cluster
  make kubernetes-test KUBE_CLUSTER=kubeconfig KUBE_LOAD='kind load docker-image'"
    [ -d /sys/fs/cgroup/memory ] || fail "this needs cgroups v1, which this machine lacks. $kind"
    [ "$(id -u)" -eq 0 ] || fail "this needs root. $kind"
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

launch() { # The cluster ends with this script, unless the caller takes the trap back.
    check
    case $dir in /run/* | /var/lib/* | /var/log/* | *[!A-Za-z0-9/._-]*) fail "choose another folder than $dir" ;; esac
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
    make_settings
    make_commands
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

# A pipe ends with the process that holds it, even if that is killed.
hold() {
    launch
    echo up
    cat >/dev/null
}

load() {
    first >/dev/null || fail "no cluster runs in $dir"
    docker save "$1" | ctr_ images import -
}

volumes() {
    first >/dev/null || fail "no cluster runs in $dir"
    describe_volumes | "$dir/kubectl" apply -f - >/dev/null
}

down() {
    [ -f "$dir/cgroups" ] || return 0
    while read -r _ path; do
        tries=0
        while [ -d "$path" ] && ! find "$path" -depth -type d -delete 2>/dev/null; do
            xargs -r kill -KILL <"$path/cgroup.procs" 2>/dev/null || true # with the first process, all pods end
            [ $((tries += 1)) -lt 150 ] || fail "the cgroup $path still has processes"
            sleep 0.2
        done
    done <"$dir/cgroups"
    (cd "$dir" && rm -rf cache cgroups ended etc kubectl lib pid run volumes)
}

case ${1:-}:$# in
check:1) check ;;
up:2 | hold:2 | load:3 | volumes:2 | down:2 | enter:2 | inside:2)
    dir=$(realpath -m "$2") && "$1" "${3:-}"
    ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2 && exit 2 ;;
esac
