# Alerts for a cluster of Dipper. docs/operate/monitor.md says how to load them, and dipper.rules.test.yml shows when each fires.
#
# An alert that etcd's users know has etcd's name, so that their routes and silences go on working; the name of one on a
# fact that only Dipper tells begins with "dipper". One scrape job is one cluster. Other programs have `up` and
# `grpc_server_*` too, so these rules want "etcd" in the name of the job.
#
#   critical   requests fail now, or the next failure stops them
#   warning    requests are served, but something needs a person within days
groups:
  - name: dipper-members
    rules:
      - alert: etcdMembersDown
        expr: up{job=~".*etcd.*"} == 0
        # A machine that restarts is back by then.
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} is down"
          description: >-
            Prometheus has had no answer from this member for 5 minutes. Start it again; the end of its log says why it
            stopped (docs/reference/errors.md). If its machine or disk is lost, replace it (docs/operate/membership.md#replace-a-member).

      - alert: etcdInsufficientMembers
        # A sum, because a count of the members that are up has no value when there are none.
        # `up` also counts learners, so a quorum may remain. A leader proves that it does.
        expr: >-
          sum without (instance) (up{job=~".*etcd.*"}) <= count without (instance) (up{job=~".*etcd.*"}) / 2
          unless max without (instance) (etcd_server_has_leader) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: no majority of the members is up, only {{ $value }}"
          description: >-
            Writes and linearizable reads fail. Start the members that are down: everything acknowledged is on their
            disks. If most disks are lost, run `dipperctl recover` (docs/operate/recover.md#recover-a-lost-quorum).

      - alert: etcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} has no leader"
          description: >-
            Writes and linearizable reads of its clients fail (docs/reference/failures.md#without-a-majority). If no member has a
            leader, start those that are down. If the others have one, look at the network between this member's peer
            port and theirs.

      - alert: dipperMemberBehind
        expr: dipper_catching_up == 1 unless dipper_paused == 1
        # Long enough for a snapshot transfer.
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} has been catching up for 10 minutes"
          description: >-
            It sends its clients to other members, and would slow down all writes if another member failed. Check its disk,
            CPU and network with `dipperctl doctor` (docs/reference/failures.md#states-of-a-member).

      - alert: etcdHighNumberOfLeaderChanges
        # A member that was down has missed some changes, so the one that has seen most of them counts. Transfers to a
        # preferred zone or out of a drained one are left out. The `or` covers members that lack their counter.
        expr: >-
          (max without (instance) (increase(etcd_server_leader_changes_seen_total[15m]))
          - sum without (instance) (increase(dipper_placement_transfers_total[15m]))
          or max without (instance) (increase(etcd_server_leader_changes_seen_total[15m]))) >= 4
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: {{ $value | printf "%.0f" }} changes of the leader in 15 minutes'
          description: >-
            Writes wait during each change. A leader hands leadership over when its disk is slow, and loses it when the
            network is: compare the log syncs and the round trips of all members. If the members are far apart, remove
            --election-timeout so that the timing follows the network (docs/reference/limits.md#timing).

      - alert: etcdMemberCommunicationSlow
        # The fastest 1% of the round trips since the member started show the distance, which is no fault.
        expr: >-
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.1
          > 4 * histogram_quantile(0.01, etcd_network_peer_round_trip_time_seconds_bucket)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: round trips from {{ $labels.instance }} to {{ $labels.To }} take {{ $value | humanizeDuration }}"
          description: >-
            This is the 99th percentile, and more than the distance between the members explains. Check for packet loss, a
            saturated link, and CPU contention on both hosts.

  - name: dipper-recovery
    rules:
      - alert: dipperMemberRolledBack
        expr: dipper_rolled_back == 1
        # With all other voters running, this lasts about a second.
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} runs on an old copy of its disk, and does not vote"
          description: >-
            The member counts as failed until all other voters respond. Start those that are down. `dipperctl doctor` names
            them, and says what to do if they are lost (docs/reference/failures.md#a-rolled-back-disk).

      - alert: dipperRollbackDetected
        # A member finds a rollback as it starts, so Prometheus may never see the counter at 0.
        expr: >-
          increase(dipper_rollbacks_total[1h]) > 0
          or (dipper_rollbacks_total > 0 and time() - process_start_time_seconds < 3600)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the disk of member {{ $labels.instance }} was rolled back within the last hour"
          description: >-
            If it was not restored from a copy on purpose, its storage loses writes after an fsync. Check the disk's write
            cache, and any tool that reverts volumes or virtual machines (docs/reference/failures.md#a-rolled-back-disk).

      - alert: dipperMembershipProblem
        expr: dipper_membership_problem == 1
        # Long enough for a rolling change of the list or the secret, and for a snapshot transfer.
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} reports the membership problem {{ $labels.kind }}"
          description: >-
            A join, a repair or a change of the declared members has not finished for 10 minutes, so the cluster may tolerate
            fewer failures. `dipperctl doctor` and the member's log give the reason (docs/reference/metrics.md#membership).

      - alert: dipperFilesLost
        expr: dipper_files_lost > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} has lost its files. Do not restart it"
          description: >-
            Its process may hold the only copy of the data. Run `dipperctl snapshot save` against it (docs/reference/failures.md).

      - alert: dipperArchiveHoldsLostWrites
        expr: max without (instance) (dipper_archive_lost_writes) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: timeline {{ $labels.timeline }} of the archive holds writes that the cluster lacks"
          description: >-
            The cluster has continued from older data. `dipperctl snapshot restore --from LOCATION --cluster TIMELINE` gets
            the writes (docs/reference/formats.md#timelines).

      - alert: dipperDivergedCopyKept
        expr: dipper_diverged_copies > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} keeps data that may hold writes that the cluster lacks"
          description: >-
            The member moved the data to diverged/ in its data directory, which Dipper never deletes. Copy out the writes that
            you need, then delete the directory (docs/operate/membership.md#diverged-data).

  - name: dipper-zones
    rules:
      - alert: dipperLeaderOutsideBestZone
        expr: min without (instance) (dipper_leader_in_best_zone) == 0
        # After repeated failures, a member must be healthy for up to 5 minutes before it becomes the leader again.
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the leader has been outside the best zone for 30 minutes"
          description: >-
            Writes may take longer. `dipperctl doctor` shows whether the members of the preferred zone are down, lag or
            have slow disks. If the preference is outdated, change it with `dipperctl zone prefer` (docs/operate/membership.md#zones).

      - alert: dipperZoneDrained
        expr: dipper_zone_drained == 1
        # Longer than a usual maintenance window.
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the zone of {{ $labels.instance }} has been drained for 4 hours"
          description: >-
            Clients and leadership avoid this member. If the maintenance is finished, run `dipperctl zone undrain ZONE`
            (docs/operate/membership.md#zones).

  - name: dipper-requests
    rules:
      - alert: etcdHighNumberOfFailedGRPCRequests
        # Codes for which the server is to blame. Streams are left out, because they end as Unavailable whenever a member
        # stops, and so are calls that wait for another client until their deadline.
        expr: >-
          sum without (grpc_code) (rate(grpc_server_handled_total{job=~".*etcd.*", grpc_type="unary",
          grpc_method!~"Lock|Campaign",
          grpc_code=~"Unknown|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
          / sum without (grpc_code) (rate(grpc_server_handled_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of {{ $labels.grpc_method }} fail at {{ $labels.instance }}"
          description: >-
            The dashboard shows with which codes. ResourceExhausted means that a quota, a disk or a queue is full,
            Unavailable that there is no leader, DeadlineExceeded that answers are slow. docs/reference/errors.md explains what the
            member's log says.

      - alert: etcdGRPCRequestsSlow
        # Not grpc_server_handling_seconds, which a member has only with --metrics=extensive.
        # A request through a follower takes 2 round trips. The factor is 8, because each histogram is exact only to a
        # factor of 2.
        expr: >-
          histogram_quantile(0.99, rate(etcd_server_request_duration_seconds_bucket{success="true"}[5m])) > 0.15
          unless histogram_quantile(0.99, rate(etcd_server_request_duration_seconds_bucket{success="true"}[5m]))
          <= ignoring (type, success) group_left ()
          8 * max without (To) (histogram_quantile(0.01, etcd_network_peer_round_trip_time_seconds_bucket))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.type }} takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: >-
            This is the 99th percentile. Look at the log syncs first, since every write waits for two disks. The member
            logs each request above 300 ms with the time of its phases (docs/operate/monitor.md#where-time-goes).

      - alert: etcdHighNumberOfFailedProposals
        # The end of a leader fails some writes once; this is about those that go on failing.
        expr: increase(etcd_server_proposals_failed_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: {{ $value | printf "%.0f" }} writes have failed within 5 minutes at {{ $labels.instance }}'
          description: >-
            This has gone on for 15 minutes: the member finds no leader, or has too many writes waiting. Look at
            changes of the leader and at etcd_server_proposals_pending. Some of these writes may have happened
            (docs/start/guarantees.md#writes-of-unknown-outcome).

  - name: dipper-disks
    rules:
      - alert: etcdHighFsyncDurations
        # A leader hands leadership over when a write is not on its disk after 0.3 s.
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: syncs of the log take {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: >-
            This is the 99th percentile. Find out what else writes to this disk, and whether the disk reports errors. Give
            the log an SSD that no other busy program shares, with --wal-dir if need be (docs/operate/deploy.md#requirements).

      - alert: etcdHighCommitDurations
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: write batches of the state take {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: >-
            This is the 99th percentile. Large transactions, a busy processor or a slow disk cause it; the log of the
            member names the requests that took long (docs/operate/monitor.md#where-time-goes).

      - alert: etcdDatabaseQuotaLowSpace
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of the quota of {{ $labels.instance }} is used"
          description: >-
            At 100 % writes that add data are refused. Delete keys that nobody needs, or restart the members one by one
            with a larger --quota-backend-bytes. There is nothing to defragment (docs/reference/failures.md#disk-space).

      - alert: dipperDiskNearlyFull
        expr: dipper_disk_headroom_bytes / dipper_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} can use only {{ $value | humanizePercentage }} more of its disk"
          description: >-
            After that, the member pauses, or the cluster rejects writes that add data if most disks are full. Free space or
            enlarge the disk of --data-dir or --wal-dir (docs/reference/failures.md#disk-space).

      - alert: dipperMemberPaused
        expr: dipper_paused == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.instance }} is paused, because its disk is full"
          description: >-
            It stores no new writes, so the cluster has lost its redundancy or a part of it. Free the space that
            `dipperctl doctor` names, and the member resumes (docs/reference/failures.md#a-paused-member).

      - alert: dipperMoveUnfinished
        expr: max without (instance) (dipper_moves_unfinished) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: a move of key prefixes has stopped, so both clusters may reject their writes"
          description: >-
            Run `dipperctl doctor` as root, and resume or abandon the move (docs/reference/moved-keys.md#interruptions).

      - alert: dipperRestoreUnfinished
        # A member that lags may not have seen the restore end.
        expr: max without (instance) (dipper_restore_unfinished unless dipper_paused == 1 unless dipper_catching_up == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: the cluster is closed until a restore finishes, so its clients get `no leader`"
          description: >-
            Run `dipperctl doctor` as root. It names the backup, and says whether the cluster finishes the restore itself, or
            which command does (docs/reference/restores.md#during-a-restore).

      - alert: dipperLeasesCannotExpire
        expr: max without (instance) (dipper_leases_postponed) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} leases cannot expire"
          description: >-
            No quorum has the disk space to delete their keys, so those keys outlive their TTL. Free space or enlarge the
            disk (docs/reference/failures.md#disk-space).

  - name: dipper-alarms
    rules:
      # Every member tells the alarms of all, so that an alarm outlives the member that it names.
      - alert: dipperNoSpace
        expr: max without (instance) (etcd_debugging_server_alarms{alarm_type="NOSPACE"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: the quota or a disk of member {{ $labels.server_id }} is full"
          description: >-
            Writes that add data are refused; reads, deletes and compactions go on. Delete keys, free space on the disk, or
            raise --quota-backend-bytes. The alarm ends by itself (docs/reference/failures.md#disk-space).

      - alert: dipperCorrupt
        expr: max without (instance) (etcd_debugging_server_alarms{alarm_type="CORRUPT"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: the state of member {{ $labels.server_id }} is wrong"
          description: >-
            The member has ended, and the others go on without it. Keep a copy of its directory, check its disk and memory,
            and replace it (docs/operate/membership.md#replace-a-member). Then run `etcdctl alarm disarm`.

  - name: dipper-upkeep
    rules:
      - alert: dipperCertificateEndsSoon
        expr: dipper_certificate_ends_seconds - time() < 14 * 24 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the {{ $labels.side }} certificate of {{ $labels.instance }}, or its CA, ends in {{ $value | humanizeDuration }}"
          description: >-
            After that no new connection to this member succeeds. Replace the files; the member reads them again by itself
            (docs/operate/secure.md#renew-and-revoke).

      - alert: dipperLimitReached
        expr: increase(dipper_limit_refusals_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} refuses clients at its limit on {{ $labels.limit }}"
          description: >-
            The log line `a limit on clients was reached` names the setting to raise, usually --memory-budget
            (docs/reference/limits.md#when-a-limit-is-reached).

      - alert: dipperAuditLogFailing
        # The counter also shows a failure that was shorter than the scrape interval.
        expr: dipper_audit_failing == 1 or increase(dipper_audit_refused_requests_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} cannot write its audit log"
          description: >-
            The member refuses audited requests. `dipperctl doctor` names the cause, such as a full disk or a blocked pipe
            (docs/operate/secure.md#when-the-log-cannot-be-written).

      - alert: dipperBackupOld
        # Members before 0.5.0 do not report their interval.
        expr: >-
          dipper_backup_age_seconds > dipper_backup_interval_seconds + 2 * 3600
          or (dipper_backup_age_seconds > 26 * 3600 unless dipper_backup_interval_seconds)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the last good backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          description: >-
            What was written since is in no backup. The log of the member says `cannot write a backup`, with the reason
            (docs/reference/errors.md#while-a-member-is-running). `dipperctl snapshot save` writes one at once (docs/operate/backup.md).

      - alert: dipperArchiveBehind
        # A member that lags behind the archive cannot compare itself with it.
        expr: dipper_archive_age_seconds > 60 unless dipper_catching_up == 1 unless dipper_ready == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: changes of the last {{ $value | humanizeDuration }} are missing in the archive"
          description: >-
            They could not be restored if all disks were lost. The log of {{ $labels.instance }} says `cannot write to the archive`,
            with the reason. A storage that is away for longer than history is kept leaves a gap
            (docs/operate/backup.md#archive-every-change).

      - alert: dipperBackupFailed
        expr: increase(dipper_backup_failures_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }}: backups of {{ $labels.instance }} fail, {{ $value | printf "%.0f" }} within an hour'
          description: >-
            The member tries again every minute. Its log says `cannot write a backup`, with the reason: most often the
            directory is full or cannot be written (docs/operate/backup.md#scheduled-backups).

      - alert: dipperBackupVerificationFailed
        expr: max without (instance) (dipper_backup_verification_failed) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: the last verification of the backups ({{ $labels.of }}) has failed"
          description: >-
            A restore may fail too. Read `journalctl -u dipper-verify`, or the log of the chart's CronJob, and run it again
            (docs/operate/backup.md#verify-every-night).

      - alert: dipperBackupVerificationOld
        expr: max without (instance) (dipper_backup_verification_age_seconds) > 36 * 3600
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the backups ({{ $labels.of }}) were last verified {{ $value | humanizeDuration }} ago"
          description: >-
            The timer or the CronJob has stopped, or cannot write its result (docs/operate/backup.md#verify-every-night).

      # A standby may share the archive of the cluster that it replaces, because it writes none.
      - alert: dipperArchiveShared
        expr: max without (instance) (dipper_archive_shared unless ignoring (timeline) dipper_standby == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: another cluster writes the timeline {{ $labels.timeline }} to this cluster's archive"
          description: >-
            A restore could pick the wrong cluster. Give each running cluster its own --backup-to
            (docs/reference/formats.md#timelines).

      # A member that lags has missed heartbeats, so the freshest one counts.
      - alert: dipperStandbyBehind
        expr: min without (instance) (dipper_standby_lag_seconds) > 60
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}: the standby was last current {{ $value | humanizeDuration }} ago"
          description: >-
            A failover would lose the source's later writes. Check the source, and `journalctl -u dipper-follow`
            (docs/operate/standby.md#run-follow-as-a-service).

      - alert: dipperGuardInactive
        expr: dipper_guard_has_quorum == 0 or dipper_guard_gaps > 0 or up{job=~".*dipper-guard.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: the guard on {{ $labels.instance }} does not protect its clients"
          description: >-
            It is down, reaches no quorum, or cannot watch every member, so a dead host would stall the clients there. Its log
            gives the reason (docs/operate/guard.md).

      - alert: dipperClusterVersionHeld
        expr: >-
          max without (instance) (dipper_cluster_version_held) == 1
          and min without (instance) (dipper_cluster_version_supported - dipper_cluster_version) > 0
        for: 168h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}: --hold-cluster-version has kept the cluster on its old version for a week"
          description: >-
            The features of the new version are off, and the next upgrade needs it. Unless you may still roll back, remove the
            flag (docs/operate/upgrade.md#hold-the-cluster-version).
