# Alert rules for Prometheus. docs/broker-reference.md explains the metrics.
groups:
  - name: cursus
    rules:
      - alert: CursusDown
        expr: >-
          up{job="cursus"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Prometheus cannot reach the broker.
          description: >-
            Check that the process runs, and read its log.

      - alert: CursusNotReady
        expr: >-
          cursus_broker_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            The broker is not ready.
          description: >-
            Read /ready and follow the runbook. Do not restart the broker in a loop.

      - alert: CursusDataMissing
        expr: >-
          sum without (code) (cursus_startup_loss_findings) > 0
        labels: {severity: critical}
        annotations:
          summary: >-
            The broker has started, but data may be missing in
            {{ with $labels.topic }}topic {{ . }}{{ else }}its log directory{{ end }}.
          description: >-
            Save the warning that the broker logged at startup. Stop the applications and the
            broker. Then run `inspect-db verdict LOG_DIR`, with `--fill-from BACKUP` if you have a
            backup, and follow its steps. A restart can end this alert, but brings no data back.

      - alert: CursusPartitionBlocked
        expr: >-
          cursus_partition_blocked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Read-committed consumers are blocked in topic {{ $labels.topic }}, partition
            {{ $labels.partition }}.
          description: >-
            The marker of a transaction is lost or contradicts the journal. Stop the applications
            and the broker. Then run `inspect-db verdict LOG_DIR`, with `--fill-from BACKUP` if you
            have a backup, and follow its steps.

      - alert: CursusPartitionUnwritable
        expr: >-
          cursus_storage_unwritable_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Partitions refuse writes.
          description: >-
            /ready names them and the cause. After a failed write, check the disk and restart the
            broker. If its log advises that, or CursusRebootNeeded fires, reboot or remount first.

      - alert: CursusRebootNeeded
        expr: >-
          cursus_storage_unsafe_paths > 0
        labels: {severity: critical}
        annotations:
          summary: >-
            A sync has failed, and files may show data that is not on the disk.
          description: >-
            Stop the broker and check the disk. Before the next start, reboot the machine or remount
            the volume (umount, then mount). A restart alone ends this alert, but can lose
            acknowledged records. The log of the broker names the files.

      - alert: CursusWritesRefused
        expr: >-
          cursus_storage_filesystem_headroom_ready == 0
          or increase(cursus_storage_filesystem_refused_writes_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: >-
            The broker refuses writes, because the disk is almost full.
          description: >-
            Enlarge the volume or reduce the retention. Never delete segments by hand.

      - alert: CursusDiskFillsUp
        expr: >-
          cursus_storage_filesystem_free_bytes / cursus_storage_filesystem_total_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Less than 15% of the disk is free.
          description: >-
            Enlarge the volume or reduce the retention.

      - alert: CursusMaintenanceFails
        expr: >-
          cursus_storage_maintenance_failures > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The maintenance task {{ $labels.work }} keeps failing.
          description: >-
            The log of the broker names the partition and the cause.

      - alert: CursusConnectionsRunOut
        expr: >-
          cursus_broker_client_connections_active / cursus_broker_client_connections_limit > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            More than 90% of the client connections are in use.
          description: >-
            Look for a client that does not close its connections, or raise max_client_connections
            and the limit of open files.

      - alert: CursusSlowClients
        expr: >-
          increase(cursus_broker_slow_client_disconnects_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            The broker has disconnected slow clients.
          description: >-
            The log of the broker names their addresses.

      - alert: CursusOffsetOutsideLog
        expr: >-
          cursus_consumer_group_offset_out_of_range == 1
          and cursus_consumer_group_committed_offset > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.group }} has an offset outside the log of {{ $labels.topic }}.
          description: >-
            The group has missed records or will skip records. Run cursus group describe.

      - alert: CursusPartitionsUnread
        expr: >-
          cursus_consumer_group_unread_partitions > 0
          and cursus_consumer_group_members > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.group }} does not read all partitions of {{ $labels.topic }}.
          description: >-
            Partitions were added after the group was registered. Run cursus group describe.

      - alert: CursusConsumerStuck
        expr: >-
          cursus_consumer_group_record_lag > 0
          and changes(cursus_consumer_group_committed_offset[10m]) == 0
          and on (instance, group) cursus_consumer_group_members > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.group }} has members and unread records, but commits nothing.
          description: >-
            Check the consumer of topic {{ $labels.topic }}, partition {{ $labels.partition }}.

      # The broker registers default-group itself, so that group counts only after a commit.
      # To exempt a job that runs less often than hourly, add {group!="NAME"} to the members.
      - alert: CursusConsumerGone
        expr: >-
          sum without (partition) (delta(cursus_consumer_group_record_lag[6h])) > 0
          and sum without (partition) (changes(cursus_consumer_group_committed_offset[30m])) == 0
          and on (instance, group) cursus_consumer_group_members == 0
          unless sum without (partition)
          (cursus_consumer_group_committed_offset{group="default-group"}) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            Group {{ $labels.group }} has no members, and its lag in {{ $labels.topic }} grows.
          description: >-
            Start the consumers again, before retention deletes records that they have not read.
            Run `cursus group describe GROUP` to see the lag. If nobody needs the group, silence
            this alert for it.

      - alert: CursusTransactionStuck
        expr: >-
          cursus_transaction_oldest_active_seconds > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            A transaction has been unfinished for five minutes.
          description: >-
            It can block read-committed consumers. Look for a disk error in the log of the broker.
            Raise this threshold if transaction_timeout_ms is longer.
