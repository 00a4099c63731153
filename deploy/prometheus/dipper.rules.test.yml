# When each alert of dipper.rules.yml fires, and when none does: promtool test rules dipper.rules.test.yml
#
# A test names every alert that fires at a time, so that any other one fails it. The first test has a series for each rule,
# with values just inside of the limit. `a+bxn` is a series that begins with a and grows n times by b, once a minute.
rule_files:
  - dipper.rules.yml
evaluation_interval: 1m

tests:
  - name: no alert fires on a cluster that is well, though busy
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'up{job="etcd", instance="m2:2379"}', values: '1x60'}
      # A machine that restarts.
      - {series: 'up{job="etcd", instance="m3:2379"}', values: '1x20 0x3 1x35'}
      - {series: 'up{job="other", instance="m4:80"}', values: '0x60'}
      - {series: 'etcd_server_has_leader{job="etcd", instance="m1:2379"}', values: '1x20 0 1x38'}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m1:2379"}', values: '1x20 2 3 4x37'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.0512"}', values: '0+98x60'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.1024"}', values: '0+100x60'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="+Inf"}', values: '0+100x60'}
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Put", grpc_code="OK"}', values: '0+96x60'}
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Put", grpc_code="Unavailable"}', values: '0+4x60'}
      # Clients that ask for what is not there, that wait for a lock in vain, and whose watches end with a member.
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="LeaseRevoke", grpc_code="NotFound"}', values: '0+9x60'}
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Lock", grpc_code="DeadlineExceeded"}', values: '0+9x60'}
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="bidi_stream", grpc_method="Watch", grpc_code="Unavailable"}', values: '0+9x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="0.128"}', values: '0+99x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="+Inf"}', values: '0+100x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="false", le="0.128"}', values: '0x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="false", le="+Inf"}', values: '0+4x60'}
      # The end of a leader.
      - {series: 'etcd_server_proposals_failed_total{job="etcd", instance="m1:2379"}', values: '0x20 500x39'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.128"}', values: '0+98x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.256"}', values: '0+100x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="+Inf"}', values: '0+100x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.128"}', values: '0+98x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.256"}', values: '0+100x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="+Inf"}', values: '0+100x60'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="m1:2379"}', values: '89x60'}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="m1:2379"}', values: '100x60'}
      - {series: 'dipper_disk_headroom_bytes{job="etcd", instance="m1:2379"}', values: '11x60'}
      - {series: 'dipper_disk_size_bytes{job="etcd", instance="m1:2379"}', values: '100x60'}
      - {series: 'dipper_leases_postponed{job="etcd", instance="m1:2379"}', values: '0x20 1 0x38'}
      # Two slow restarts, during which the members cannot judge the archive.
      - {series: 'dipper_catching_up{job="etcd", instance="m1:2379"}', values: '0x20 1x8 0x30'}
      - {series: 'dipper_archive_age_seconds{job="etcd", instance="m1:2379"}', values: '0x20 60+60x8 0x30'}
      - {series: 'dipper_ready{job="etcd", instance="m2:2379"}', values: '1x20 0x8 1x30'}
      - {series: 'dipper_archive_age_seconds{job="etcd", instance="m2:2379"}', values: '0x20 60+60x8 0x30'}
      # A weekly backup.
      - {series: 'dipper_backup_interval_seconds{job="etcd", instance="m2:2379"}', values: '604800x60'}
      - {series: 'dipper_backup_age_seconds{job="etcd", instance="m2:2379"}', values: '604000+60x60'}
      # Fifteen days.
      - {series: 'dipper_certificate_ends_seconds{job="etcd", instance="m1:2379", side="client"}', values: '1296000x60'}
      - {series: 'dipper_backup_age_seconds{job="etcd", instance="m1:2379"}', values: '90000+60x60'}
      - {series: 'dipper_backup_failures_total{job="etcd", instance="m1:2379"}', values: '3x60'}
      # A rollback of two hours ago, and a repair of 8 minutes.
      - {series: 'dipper_rollbacks_total{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'process_start_time_seconds{job="etcd", instance="m1:2379"}', values: '-7200x60'}
      - {series: 'dipper_rolled_back{job="etcd", instance="m1:2379"}', values: '0x20 1 0x38'}
      - {series: 'dipper_membership_problem{job="etcd", instance="m1:2379", kind="stuck"}', values: '0x20 1x8 0x30'}
      - {series: 'dipper_diverged_copies{job="etcd", instance="m1:2379"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'max_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 58m, exp_samples: []}

  - name: a member is rolled back for 10 minutes, and another one before its first scrape
    interval: 1m
    input_series:
      - {series: 'dipper_rolled_back{job="etcd", instance="m1:2379"}', values: '0x10 1x10 0x70'}
      - {series: 'dipper_rollbacks_total{job="etcd", instance="m1:2379"}', values: '0x10 1x80'}
      - {series: 'dipper_rollbacks_total{job="etcd", instance="m2:2379"}', values: '_x10 1x80'}
      - {series: 'process_start_time_seconds{job="etcd", instance="m2:2379"}', values: '_x10 590x80'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperMemberRolledBack", alertstate="firing", severity="critical", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperRollbackDetected", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperRollbackDetected", alertstate="firing", severity="warning", job="etcd", instance="m2:2379"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 80m, exp_samples: []}

  - name: a repair is stuck, and a diverged copy is kept until it is deleted
    interval: 1m
    input_series:
      - {series: 'dipper_membership_problem{job="etcd", instance="m1:2379", kind="stuck"}', values: '1x20 0x20'}
      - {series: 'dipper_membership_problem{job="etcd", instance="m1:2379", kind="waiting"}', values: '0x40'}
      - {series: 'dipper_diverged_copies{job="etcd", instance="m2:2379"}', values: '2x20 0x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperMembershipProblem", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", kind="stuck"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperDivergedCopyKept", alertstate="firing", severity="warning", job="etcd", instance="m2:2379"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}

  - name: a member loses its files, and the archive holds lost writes
    interval: 1m
    input_series:
      - {series: 'dipper_files_lost{job="etcd", instance="m1:2379"}', values: '1x20 0x20'}
      - {series: 'dipper_archive_lost_writes{job="etcd", instance="m2:2379", timeline="a"}', values: '1x20 stale'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperFilesLost", alertstate="firing", severity="critical", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperArchiveHoldsLostWrites", alertstate="firing", severity="critical", job="etcd", timeline="a"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}

  - name: one audit log fails for 20 minutes, and another between two scrapes
    interval: 1m
    input_series:
      - {series: 'dipper_audit_failing{job="etcd", instance="m1:2379"}', values: '1x20 0x20'}
      - {series: 'dipper_audit_refused_requests_total{job="etcd", instance="m1:2379"}', values: '0+5x20 100x20'}
      - {series: 'dipper_audit_failing{job="etcd", instance="m2:2379"}', values: '0x40'}
      - {series: 'dipper_audit_refused_requests_total{job="etcd", instance="m2:2379"}', values: '0x13 3x26'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperAuditLogFailing", alertstate="firing", severity="critical", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperAuditLogFailing", alertstate="firing", severity="critical", job="etcd", instance="m2:2379"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: one member is down, then two, then all
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1:2379"}', values: '0x60'}
      - {series: 'up{job="etcd", instance="m2:2379"}', values: '1x20 0x40'}
      - {series: 'up{job="etcd", instance="m3:2379"}', values: '1x40 0x20'}
      - {series: 'etcd_server_has_leader{job="etcd", instance="m3:2379"}', values: '1x20 0x20 stale'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdMembersDown", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdMembersDown", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdMembersDown", alertstate="firing", severity="warning", job="etcd", instance="m2:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdInsufficientMembers", alertstate="firing", severity="critical", job="etcd"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdNoLeader", alertstate="firing", severity="critical", job="etcd", instance="m3:2379"}', value: 1}

  - name: the quorum survives the loss of a learner, but not of the only voter
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="learner:2379"}', values: '0x40'}
      - {series: 'up{job="etcd", instance="m1:2379"}', values: '1x20 0x20'}
      - {series: 'etcd_server_has_leader{job="etcd", instance="m1:2379"}', values: '1x20 stale'}
    promql_expr_test:
      - {expr: 'ALERTS{severity="critical"}', eval_time: 15m, exp_samples: []}
      - expr: ALERTS{severity="critical"}
        eval_time: 23m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdInsufficientMembers", alertstate="firing", severity="critical", job="etcd"}', value: 1}

  - name: leadership does not settle
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m1:2379"}', values: '1x20 2 3 4 5x20'}
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m2:2379"}', values: '1x20 1 1 1 2x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdHighNumberOfLeaderChanges", alertstate="firing", severity="warning", job="etcd"}', value: 1}

  - name: the network between two members is slow
    interval: 1m
    input_series:
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.1024"}', values: '0+98x60'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.2048"}', values: '0+100x60'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdMemberCommunicationSlow", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", To="a2"}', value: 1}

  - name: a round trip of 200 ms raises no alert until the link is congested
    interval: 1m
    input_series:
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.1024"}', values: '0x60'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.2048"}', values: '0+60x30 1800x30'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.4096"}', values: '0+100x30 3000x30'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="0.8192"}', values: '0+100x61'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd", instance="m1:2379", To="a2", le="+Inf"}', values: '0+100x61'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="0.256"}', values: '0x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="0.512"}', values: '0+100x30 3000x30'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="1.024"}', values: '0+100x61'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Put", success="true", le="+Inf"}', values: '0+100x61'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 29m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdMemberCommunicationSlow", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", To="a2"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdGRPCRequestsSlow", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", type="Put", success="true"}', value: 1}

  - name: transfers between zones do not count as leader changes, but elections do
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="etcd", instance="m1:2379"}', values: '1x20 2 3 4 5x20 6 7 8 9x10'}
      - {series: 'dipper_placement_transfers_total{job="etcd", instance="m1:2379"}', values: '0x20 1 1 2 2x34'}
      - {series: 'dipper_placement_transfers_total{job="etcd", instance="m2:2379"}', values: '0x20 0 1 1 2x34'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 25m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdHighNumberOfLeaderChanges", alertstate="firing", severity="warning", job="etcd"}', value: 1}

  - name: a zone stays drained, and the leader stays outside the best zone
    interval: 1m
    input_series:
      - {series: 'dipper_zone_drained{job="etcd", instance="m1:2379"}', values: '1x250'}
      - {series: 'dipper_zone_drained{job="etcd", instance="m2:2379"}', values: '0x250'}
      - {series: 'dipper_leader_in_best_zone{job="etcd", instance="m1:2379"}', values: '1x200 0x50'}
      - {series: 'dipper_leader_in_best_zone{job="etcd", instance="m2:2379"}', values: '1x200 0x50'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 225m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 245m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperLeaderOutsideBestZone", alertstate="firing", severity="warning", job="etcd"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperZoneDrained", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: requests fail, and others are slow
    interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Put", grpc_code="OK"}', values: '0+94x60'}
      - {series: 'grpc_server_handled_total{job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Put", grpc_code="ResourceExhausted"}', values: '0+6x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Range", success="true", le="0.128"}', values: '0+98x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Range", success="true", le="0.256"}', values: '0+100x60'}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etcd", instance="m1:2379", type="Range", success="true", le="+Inf"}', values: '0+100x60'}
      - {series: 'etcd_server_proposals_failed_total{job="etcd", instance="m1:2379"}', values: '0+6x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdHighNumberOfFailedGRPCRequests", alertstate="firing", severity="critical", job="etcd", instance="m1:2379", grpc_type="unary", grpc_method="Put"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdGRPCRequestsSlow", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", type="Range", success="true"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdHighNumberOfFailedProposals", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: a disk is slow
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.256"}', values: '0+98x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.512"}', values: '0+100x60'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", instance="m1:2379", le="+Inf"}', values: '0+100x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.256"}', values: '0+98x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="0.512"}', values: '0+100x60'}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etcd", instance="m1:2379", le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdHighFsyncDurations", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="etcdHighCommitDurations", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: the quota and a disk are nearly full, and then there is an alarm
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="m1:2379"}', values: '91x60'}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="m1:2379"}', values: '100x60'}
      - {series: 'dipper_disk_headroom_bytes{job="etcd", instance="dipper-0"}', values: '9x60'}
      - {series: 'dipper_disk_size_bytes{job="etcd", instance="dipper-0"}', values: '100x60'}
      # Two members tell the alarm of one.
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="m1:2379", server_id="a1", alarm_type="NOSPACE"}', values: '_x20 1x40'}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="m2:2379", server_id="a1", alarm_type="NOSPACE"}', values: '_x20 1x40'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="etcdDatabaseQuotaLowSpace", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperDiskNearlyFull", alertstate="firing", severity="warning", job="etcd", instance="dipper-0"}', value: 1}
      - expr: ALERTS{alertstate="firing", severity="critical"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperNoSpace", alertstate="firing", severity="critical", job="etcd", server_id="a1", alarm_type="NOSPACE"}', value: 1}

  - name: a member with a full disk is paused
    interval: 1m
    input_series:
      - {series: 'dipper_paused{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'dipper_catching_up{job="etcd", instance="m1:2379"}', values: '1x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperMemberPaused", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: a move of prefixes has stopped
    interval: 1m
    input_series:
      - {series: 'dipper_moves_unfinished{job="etcd", instance="m1:2379"}', values: '1x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperMoveUnfinished", alertstate="firing", severity="critical", job="etcd"}', value: 1}

  - name: a restore has not finished
    interval: 1m
    input_series:
      - {series: 'dipper_restore_unfinished{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'dipper_restore_unfinished{job="etcd", instance="m2:2379"}', values: '1x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperRestoreUnfinished", alertstate="firing", severity="critical", job="etcd"}', value: 1}

  - name: a paused member has missed the end of a restore
    interval: 1m
    input_series:
      - {series: 'dipper_restore_unfinished{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'dipper_paused{job="etcd", instance="m1:2379"}', values: '1x60'}
      - {series: 'dipper_restore_unfinished{job="etcd", instance="m2:2379"}', values: '0x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="dipperRestoreUnfinished"}
        eval_time: 30m
        exp_samples: []

  - name: the state of a member is wrong
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="m2:2379", server_id="a1", alarm_type="CORRUPT"}', values: '1x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperCorrupt", alertstate="firing", severity="critical", job="etcd", server_id="a1", alarm_type="CORRUPT"}', value: 1}

  - name: a certificate ends in 13 days
    interval: 1m
    input_series:
      - {series: 'dipper_certificate_ends_seconds{job="etcd", instance="m1:2379", side="peer"}', values: '1123200x90'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 80m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperCertificateEndsSoon", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", side="peer"}', value: 1}

  - name: a member refuses watches for a while
    interval: 1m
    input_series:
      - {series: 'dipper_limit_refusals_total{job="etcd", instance="m1:2379", limit="watches"}', values: '0x10 2386x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperLimitReached", alertstate="firing", severity="warning", job="etcd", instance="m1:2379", limit="watches"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: the storage of the archive is away for a while
    interval: 1m
    input_series:
      - {series: 'dipper_archive_age_seconds{job="etcd", instance="m1:2379"}', values: '0x10 60+60x10 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperArchiveBehind", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: backups fail, and the last good one gets old
    interval: 1m
    input_series:
      - {series: 'dipper_backup_failures_total{job="etcd", instance="m1:2379"}', values: '0x10 1x50'}
      - {series: 'dipper_backup_age_seconds{job="etcd", instance="m1:2379"}', values: '92000+60x60'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperBackupFailed", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
      - expr: ALERTS{alertstate="firing", alertname="dipperBackupOld"}
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperBackupOld", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: a member stays behind, leases cannot expire, and an hourly backup hangs
    interval: 1m
    input_series:
      - {series: 'dipper_catching_up{job="etcd", instance="m1:2379"}', values: '1x20'}
      - {series: 'dipper_leases_postponed{job="etcd", instance="m1:2379"}', values: '2x20'}
      - {series: 'dipper_backup_interval_seconds{job="etcd", instance="m1:2379"}', values: '3600x20'}
      - {series: 'dipper_backup_age_seconds{job="etcd", instance="m1:2379"}', values: '10800+60x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperMemberBehind", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperLeasesCannotExpire", alertstate="firing", severity="critical", job="etcd"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperBackupOld", alertstate="firing", severity="warning", job="etcd", instance="m1:2379"}', value: 1}

  - name: the protections that run beside the members stop after 10 minutes
    interval: 1m
    input_series:
      - {series: 'dipper_backup_verification_failed{job="etcd", instance="m1:2379", of="archive"}', values: '0x10 1x20'}
      - {series: 'dipper_backup_verification_age_seconds{job="etcd", instance="m1:2379", of="scheduled"}', values: '129000+60x30'}
      - {series: 'dipper_archive_shared{job="etcd", instance="m1:2379", timeline="a"}', values: '_x11 1x20'}
      - {series: 'dipper_archive_shared{job="etcd-standby", instance="m4:2379", timeline="a"}', values: '1x30'}
      - {series: 'dipper_standby{job="etcd-standby", instance="m4:2379"}', values: '1x30'}
      - {series: 'dipper_standby_lag_seconds{job="etcd-standby", instance="m4:2379"}', values: '2x10 62+60x20'}
      - {series: 'dipper_standby_lag_seconds{job="etcd-standby", instance="m5:2379"}', values: '900+60x30'}
      - {series: 'dipper_guard_has_quorum{job="dipper-guard", instance="h1:2382"}', values: '1x10 0x20'}
      - {series: 'dipper_guard_gaps{job="dipper-guard", instance="h2:2382"}', values: '0x10 1x20'}
      - {series: 'up{job="dipper-guard", instance="h3:2382"}', values: '1x10 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperBackupVerificationFailed", alertstate="firing", severity="critical", job="etcd", of="archive"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperBackupVerificationOld", alertstate="firing", severity="warning", job="etcd", of="scheduled"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperArchiveShared", alertstate="firing", severity="warning", job="etcd", timeline="a"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperStandbyBehind", alertstate="firing", severity="critical", job="etcd-standby"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperGuardInactive", alertstate="firing", severity="warning", job="dipper-guard", instance="h1:2382"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperGuardInactive", alertstate="firing", severity="warning", job="dipper-guard", instance="h2:2382"}', value: 1}
          - {labels: 'ALERTS{alertname="dipperGuardInactive", alertstate="firing", severity="warning", job="dipper-guard", instance="h3:2382"}', value: 1}

  - name: a hold outlasts the upgrade by a week, and another cluster's has no effect
    interval: 5m
    input_series:
      - {series: 'dipper_cluster_version_held{job="etcd", instance="m1:2379"}', values: '1x2100'}
      - {series: 'dipper_cluster_version{job="etcd", instance="m1:2379"}', values: '10x2100'}
      - {series: 'dipper_cluster_version_supported{job="etcd", instance="m1:2379"}', values: '11x2100'}
      - {series: 'dipper_cluster_version_held{job="etcd-new", instance="m2:2379"}', values: '1x2100'}
      - {series: 'dipper_cluster_version{job="etcd-new", instance="m2:2379"}', values: '11x2100'}
      - {series: 'dipper_cluster_version_supported{job="etcd-new", instance="m2:2379"}', values: '11x2100'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 167h, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 169h
        exp_samples:
          - {labels: 'ALERTS{alertname="dipperClusterVersionHeld", alertstate="firing", severity="warning", job="etcd"}', value: 1}
