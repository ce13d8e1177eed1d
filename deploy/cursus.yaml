# The configuration of one broker. Install it as /etc/cursus/cursus.yaml.
# docs/broker-reference.md lists every setting with its default.

# The broker stores all data here. Do not share the directory with another program.
log_dir: /var/lib/cursus

# The directory of the nightly backups. The broker only reads it, so that alerts can cover them.
backup_series_dir: /var/backups/cursus

# By default, only this machine can reach the broker. Any other address needs the users below.
# host: 0.0.0.0

# Health and metrics have an address of their own. They need no login, and the metrics name every
# topic and group, so choose an address that only your monitoring can reach.
# monitoring_host: 10.0.0.5

broker_port: 9000        # clients
health_check_port: 9080  # /live and /ready
exporter_port: 9100      # /metrics; the node exporter has the same default

# The host name that clients use to reach the broker. Set it if clients run on other machines.
# advertised_client_host: broker.example.com

# By default, no record expires. With this setting, the broker deletes closed segments after this
# number of hours. Write 30d for days. A topic can have its own value.
# log_retention_hours: 168

# Minimum free disk space in bytes. If less space is free, the broker refuses writes.
storage_min_free_bytes: 1073741824

# Write json to log one JSON object on each line.
log_format: text

# A certificate turns TLS on. Without TLS, tokens are not encrypted on the network.
# tls_cert_path: /etc/cursus/broker.pem
# tls_key_path: /etc/cursus/broker.key

# Users turn logins on. Permissions: admin, topic.read, topic.write, group, transaction, or *.
# docs/configuration.md lists the permissions for each task.
# Write a different secret after each "token:", or the broker does not start.
# This command prints one: head -c 24 /dev/urandom | base64
# Make sure that only the broker can read this file (chmod 640, group cursus).
# sasl_users:
#   - principal: operator  # manages topics and groups
#     token:
#     permissions: [admin, topic.read, group]
#   - principal: shop      # produces and consumes
#     token:
#     permissions: [topic.read, topic.write, group]
