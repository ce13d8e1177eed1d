# The configuration of one broker. Install it as /etc/cursus/cursus.yaml.
# docs/broker-reference.md lists every setting with its default.

# The broker stores all data here. Do not share the directory with another program.
log_dir: /var/lib/cursus

# The directory of the nightly backups. The broker only reads it, so that alerts can cover them.
backup_series_dir: /var/backups/cursus

# Without this setting, all three ports are open on every interface.
# host: 127.0.0.1

broker_port: 9000        # clients
health_check_port: 9080  # /live and /ready
exporter_port: 9100      # /metrics; the node exporter has the same default

# The host name that clients use to reach the broker. Set it if clients run on other machines.
# advertised_client_host: broker.example.com

# The broker deletes closed segments after this number of hours. A topic can have its own value.
# Write 30d for days, or -1 to keep all segments.
log_retention_hours: 168

# Minimum free disk space in bytes. If less space is free, the broker refuses writes.
storage_min_free_bytes: 1073741824

# Write json to log one JSON object on each line.
log_format: text

# TLS for clients. Without TLS, tokens are not encrypted on the network.
# use_tls: true
# tls_cert_path: /etc/cursus/broker.pem
# tls_key_path: /etc/cursus/broker.key

# Users and their permissions: admin, topic.read, topic.write, group, transaction, or *.
# docs/configuration.md lists the permissions for each task.
# Write a different secret after each "token:", or the broker does not start.
# This command prints one: head -c 24 /dev/urandom | base64
# Make sure that only the broker can read this file (chmod 640, group cursus).
# enable_sasl: true
# sasl_users:
#   - principal: operator  # manages topics and groups
#     token:
#     permissions: [admin, topic.read, group]
#   - principal: shop      # produces and consumes
#     token:
#     permissions: [topic.read, topic.write, group]
