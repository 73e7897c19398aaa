"""The table of resource parameters."""

# Name, type, default, unique, reloadable, short and long description.
PARAMETERS = (
    ("port", "integer", "9999", True, False, "First TCP port",
     "First of three TCP ports in a row: log, peers, clients. A second clone on the same nodes needs its own."),
    ("address", "string", "", False, False, "This node's address",
     "Numeric address that this node's food listens on, besides loopback. Default: the node's Corosync address on"
     " every link. It differs from node to node, so leave it unset, or set it with a rule for each node."),
    ("client_addresses", "string", "", False, True, "Additional addresses for clients",
     "Numeric addresses, separated by commas, on which the client port also listens, even on nodes that do not have"
     " them at the moment. Use it for a virtual IP that follows the promoted instance, or a separate client network."),
    ("etcd_port", "integer", "", False, False, "Port for etcd clients",
     "TCP port for etcd's v3 API, usually 2379. Default: off. Unless etcd_local is set, every local user of a node can"
     " read and write every key on this port."),
    ("etcd_local", "string", "open", False, False, "Who is served at the etcd port on loopback",
     "open: every user of the node. group: root and the group food, as at client.sock. certificate: TLS with a client"
     " certificate, as from other machines."),
    ("etcd_hosts", "string", "", False, False, "More names of this node on loopback",
     "Host names, separated by commas. Without TLS, a request on loopback must name an address, localhost, this node or"
     " one of these as its host; that keeps web pages out."),
    ("etcd_cert", "string", "", False, False, "Certificate of the etcd port",
     "PEM file. Without it, only programs on the node itself can use the etcd port."),
    ("etcd_key", "string", "", False, False, "Private key of the etcd port",
     "PEM file. The user that the daemon runs as must be able to read it."),
    ("etcd_ca", "string", "", False, False, "Certificate authority for etcd clients",
     "PEM file. Clients on other machines need a certificate signed by one of these authorities."),
    ("etcd_crl", "string", "", False, False, "Certificates that were withdrawn",
     "Revocation list, PEM or DER. Clients with one of these certificates are refused, and lose their connections."),
    ("etcd_tls12", "boolean", "false", False, False, "Allow TLS 1.2 at the etcd port",
     "For clients that know no TLS 1.3. Only ECDHE with AES-GCM or ChaCha20 is offered."),
    ("etcd_progress_s", "integer", "600", False, False, "Interval of progress reports to watches",
     "A watch of an etcd client that has asked for progress reports gets one after this many seconds without an event."
     " For Kubernetes, set 5."),
    ("metrics_port", "integer", "", False, False, "Port for Prometheus and health checks",
     "Serves /metrics and the health pages to anybody, and no keys; usually 2381. Default: none."),
    ("data_dir", "string", "", False, False, "Directory of the store",
     "Where the store is kept. Default: /var/lib/food/ID, where ID is the resource's name."),
    ("key_file", "string", "", False, True, "The cluster's secret",
     "File of 32 random bytes or more, the same on every node, readable by root only. Default: /etc/corosync/authkey."
     " Traffic between nodes and with clients on other machines is encrypted with keys derived from it."),
    ("plaintext", "string", "no", False, True, "Turn encryption off",
     "With insecure-no-keys, nothing is encrypted, and anyone who reaches the ports can read and write everything. It"
     " must be the same on every node."),
    ("user", "string", "food", False, False, "User of the daemon", "The user that the daemon runs as."),
    ("watchdog_ms", "integer", "1500", False, True, "Timeout for a stalled daemon",
     "A daemon whose main loop stalls for this many milliseconds is killed and recovered, if the other nodes can"
     " continue without it. Otherwise it is killed after 10 seconds, or after this time if that is longer."),
    ("isolation_ms", "integer", "1500", False, True, "Timeout for a primary without a majority",
     "A primary that reaches no majority of the members for this many milliseconds gives up its role, if another node"
     " can take it."),
    ("quota_mib", "integer", "", False, True, "Quota of the store",
     "Size of the store in MiB above which writes that grow it are refused. Default: what the memory of the smallest"
     " member allows. Set a lower one if other programs on the nodes need much memory."),
    ("history_mib", "integer", "", False, True, "Size of the history",
     "Memory in MiB for past changes, which watches and reads at older revisions need. It is taken from the default"
     " quota. Default: a fourteenth of the node's memory, at most 256."),
    ("degraded", "boolean", "false", False, True, "Report degraded states",
     "Let the monitor answer 190 for an unpromoted instance that is catching up or isolated, and 191 for a promoted one"
     " that is short of members in sync. They stay listed under failed actions until a cleanup."),
    ("log_level", "string", "info", False, True, "Log level",
     "One of debug, info, notice, warning, error."),
    ("external", "boolean", "false", False, False, "Started outside Pacemaker",
     "The systemd unit food@ID.service (ID: the resource's name) starts the daemon on every node; start adopts it and"
     " stop releases it. Parameters that are not reloadable are set in the unit. Leave this off unless food must run"
     " while Pacemaker does not, because two managers can contradict each other."),
    ("config", "string", "", False, False, "Configuration file",
     "TOML file with defaults for the parameters here, the same on every node."),
    ("args", "string", "", False, False, "Extra arguments", "Extra arguments for the command food, as in a shell."),
    ("daemon", "string", "", False, False, "Path of the daemon",
     "Program to run as the daemon instead of the installed one."),
)  # fmt: skip
RELOADABLE = (
    "client_addresses", "key_file", "plaintext", "watchdog_ms", "isolation_ms", "quota_mib", "history_mib", "degraded",
    "log_level",
)  # fmt: skip
# With external=true, the systemd unit sets all other parameters. That includes the keys: a released daemon continues
# without this resource's parameters, and could not talk to the other nodes without the cluster's keys.
ALLOWED_WITH_EXTERNAL = {"external", *RELOADABLE} - {"key_file", "plaintext"}
