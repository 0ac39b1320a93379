#!/bin/bash
# node-add.sh ORLOP [SITE...]: builds a cluster with `orlop node add` from a laptop, and removes hosts from it again.
# Needs root, openssh-server and sudo. The sites have the hosts a, b, c, w and laptop; all must be able to reach a.
set -euo pipefail

orlop=$(realpath "${1:?usage: node-add.sh ORLOP [SITE...]}")
shift
(($#)) || set -- a=cloud b=cloud c=public w,laptop=public
LAB_DIR=$(mktemp -d)
export LAB_DIR
lab=$(dirname "$(realpath "$0")")/../lab
cd /
"$lab" up --owner $$ "$@" >/dev/null
declare -A ip
while read -r host _ _ public _; do ip[$host]=$public; done < <("$lab" hosts)
for host in a b c w; do "$lab" sshd $host; done

on() { "$lab" run "$1" sh -ec "$2"; }
cli() { "$lab" run laptop env KUBECONFIG=/var/lib/kubeconfig "$orlop" "$@"; }
# Runs a command that must fail with the text $1.
refuses() {
    local output
    if output=$(cli "${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then
        printf 'expected "%s" from `orlop %s`, but got:\n%s\n' "$1" "${*:2}" "$output" >&2
        exit 1
    fi
    echo "refused: $1"
}

echo '== three servers and an application'
start=$SECONDS
cli node add "root@${ip[a]}" --new-cluster --context lab --address "${ip[a]}"
for host in b c; do cli node add "root@${ip[$host]}" --server; done
cli create deployment web --image orlop.dev/demo:v1 --replicas 3
cli rollout status deployment/web --timeout 60s
echo "took $((SECONDS - start)) s"

echo '== refusals leave the host as it is'
refuses 'expected [USER@]HOST' node add -- -oProxyCommand=id
refuses 'already has a node or server named b' node add "root@${ip[w]}" --name b
refuses 'not an executable for Linux' node add "root@${ip[w]}" --binary /etc/passwd
refuses 'of another cluster' node add "root@${ip[b]}" --new-cluster
on w 'test ! -e /etc/orlop; test -z "$(ls -A /usr/local/bin | grep orlop)"'

echo '== sudo with a password, and repetition'
on w 'useradd -M -d / ann; echo "ann:it is'\''secret" | chpasswd; echo "ann ALL=(ALL) ALL" >/etc/sudoers.d/ann'
# The SSH server reads the authorized key as the user.
chmod 711 "$LAB_DIR"
refuses 'needs a password' node add "ann@${ip[w]}" </dev/null
refuses 'cannot become root' node add "ann@${ip[w]}" --sudo-password-stdin <<<wrong
cli node add "ann@${ip[w]}" --sudo-password-stdin <<<"it is'secret"
on w 'echo "ann ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/ann; systemctl disable --now orlop-agent'
cli node add "ann@${ip[w]}"
[ "$(cli token list | wc -l)" = 1 ]
[ -z "$(cli get pods -n kube-system -l orlop.dev/node-probe -o name)" ]
on w '! grep -rq ORLOP_TOKEN /etc/orlop'

echo '== removal'
cli apply -f - <<END
{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "annotations":
 {"volume.kubernetes.io/selected-node": "w"}},
 "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}}
END
cli wait pvc/data --for 'jsonpath={.status.phase}=Bound' --timeout 60s
refuses 'default/data' node remove w
cli node remove a --dry-run
refuses 'still counts as running' node remove w --dead
cli annotate node w --overwrite "orlop.dev/ssh-destination=root@${ip[b]}"
refuses 'it is node b' node remove w
cli node remove w --ssh "root@${ip[w]}" --abandon-volumes
on w 'test ! -e /usr/local/bin/orlop; test ! -e /etc/orlop; ! pgrep -a orlop'
cli node remove c
on c 'test -z "$(ls -A /var/lib/orlop/ 2>/dev/null)"'
cli node add "root@${ip[c]}" --server

echo '== a dead server'
"$lab" link c down
cli wait node/c --for condition=Ready=Unknown --timeout 90s
refuses 'would lose its quorum' node remove b
cli node remove c --dead
[ "$(cli member list | wc -l)" = 3 ]
echo ok
