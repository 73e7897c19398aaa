# Certificates for food under Kubernetes. As root on one node: sh kubernetes-certificates.sh ADDRESS1 ADDRESS2
#
#   food-ca.key, in this directory   the authority's key. It signs for food alone; keep it off the nodes afterwards
#   /etc/food/tls/                   food's certificate, for both nodes' addresses and loopback
#   /etc/food/kubernetes/            the certificate of the API servers and of etcdctl
#
# To renew the last two, run it again in the directory that holds food-ca.key.
set -eu
[ $# = 2 ] || { echo "usage: sh $0 ADDRESS1 ADDRESS2 (the two nodes' numeric addresses)" >&2; exit 2; }
tls=/etc/food/tls client=/etc/food/kubernetes
if [ -e $tls/ca.pem ] && [ ! -e food-ca.key ]; then
    echo "$tls/ca.pem exists: run this beside its food-ca.key, or remove it to start with a new authority" >&2
    exit 1
fi
install -d /etc/food
install -d -m 750 -g food $tls
install -d -m 700 $client
umask 077

issue() {
    output=$(openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes "$@" 2>&1) ||
        { echo "$output" >&2; exit 1; }
}
signed() {
    issue -days 730 -CA $tls/ca.pem -CAkey food-ca.key -addext keyUsage=critical,digitalSignature "$@"
}
[ -e $tls/ca.pem ] || issue -days 7300 -subj /CN=food-ca -keyout food-ca.key -out $tls/ca.pem \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign
signed -subj /CN=food -keyout $tls/new.key -out $tls/new.pem \
    -addext extendedKeyUsage=serverAuth -addext "subjectAltName=IP:$1,IP:$2,IP:127.0.0.1,IP:::1"
signed -subj /CN=kubernetes -keyout $client/client.key -out $client/client.pem -addext extendedKeyUsage=clientAuth
cp $tls/ca.pem $client/
chgrp food $tls/*.pem
chmod 640 $tls/*.pem
chown food $tls/new.key
mv $tls/new.key $tls/node.key
mv $tls/new.pem $tls/node.pem
