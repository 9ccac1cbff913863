# Alert rules for Prometheus: name this file in `rule_files`. The server decides what a trouble is,
# and gives it a `level` of warning or critical.
# docs/reference/troubles.md says what to do about each `kind`.
#
# Prometheus begins the time in `for` anew when a label changes. So these rules leave out the labels
# that can change while a trouble lasts: its level, the server that leads a stream, and the way in
# which a consumer is stuck. Such a trouble raises a warning, and while it stays critical, a critical
# alert of the same name too. `scripts/lint/check-alerts` tests the rules.
groups:
  - name: trunkline
    rules:
      - alert: TrunklineDown
        # Write the name of your scrape job here.
        expr: up{job="trunkline"} == 0
        for: 1m
        labels: {level: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: TrunklineDiskFails
        expr: trunkline_trouble{kind=~"disk|stream_offline", level!="notice"}
        annotations:
          summary: "{{ $labels.server_name }}: {{ $labels.kind }} {{ $labels.stream_name }}"
      - alert: TrunklineDiskStalls
        expr: trunkline_trouble{kind=~"slow_disk"}
        for: 5m
        annotations:
          summary: "The disk of {{ $labels.server_name }} stalls again and again"
      - alert: TrunklineWorkLost
        expr: max without (level, about, instance, server_name) (trunkline_trouble{kind=~"dropped|given_up|origin_skipped"})
        labels: {level: critical}
        annotations:
          summary: "Messages of {{ or $labels.stream_name $labels.account \"a server\" }} are lost: {{ $labels.failure }}"
      - alert: TrunklineWorkDiscarded
        expr: max without (instance, server_name) (trunkline_trouble{kind=~"discarded|consumer_expired"})
        annotations:
          summary: "Unfinished work in {{ $labels.stream_name }} was discarded: see its history"
      # A refusal stays a trouble for a minute, so a failover alone does not raise this.
      - alert: TrunklineWorkRefused
        expr: max without (about, instance, server_name) (trunkline_trouble{kind=~"refused|disconnected", level!="notice"})
        for: 3m
        annotations:
          summary: "Clients of {{ or $labels.stream_name $labels.account \"a server\" }} fail: {{ $labels.failure }}"
      - alert: TrunklineBacklogGrows
        expr: max without (instance, server_name) (max_over_time(trunkline_trouble{kind=~"backlog_growing|overtaken"}[2m]))
        for: 10m
        annotations:
          summary: "Consumer {{ $labels.consumer_name }} of {{ $labels.stream_name }} falls behind"
      - alert: TrunklineMessagesLost
        expr: trunkline_trouble{kind=~"messages_lost|replica_forked"}
        annotations:
          summary: "{{ $labels.stream_name }} may have lost acknowledged messages"
      - alert: TrunklineDamagedFiles
        expr: trunkline_trouble{kind=~"damaged_files"}
        annotations:
          summary: "The files of {{ $labels.stream_name }} are damaged"
      - alert: TrunklineClockSkew
        expr: trunkline_trouble{kind=~"clock_skew"}
        for: 5m
        annotations:
          summary: "The clock of {{ $labels.server_name }} differs from those of its cluster"
      - alert: TrunklineMisconfigured
        expr: trunkline_trouble{kind=~"metadata|shared_domain|filter_unmatched|starts_ahead|unclaimed|nothing_kept|reload_refused"}
        for: 5m
        annotations:
          summary: "{{ $labels.server_name }}: {{ $labels.kind }} {{ $labels.stream_name }}"
      - alert: TrunklineLeftOut
        expr: trunkline_trouble{kind=~"stream_left_out|catalog|catalog_rescued"}
        for: 1m
        annotations:
          summary: "{{ or $labels.about $labels.stream_name }} is left out"
      - alert: TrunklineNearALimit
        expr: >
          max without (level, instance, server_name) (trunkline_trouble{kind=~"stream_full|account_full"})
          or max without (level) (trunkline_trouble{kind=~"store_full|budget_full|max_connections"})
        for: 2m
        labels: {level: warning}
        annotations:
          summary: "{{ or $labels.about $labels.stream_name }} is at or near its limit"
      - alert: TrunklineNearALimit
        expr: >
          max without (level, instance, server_name) (trunkline_trouble{kind=~"stream_full|account_full", level="critical"})
          or max without (level) (trunkline_trouble{kind=~"store_full|budget_full|max_connections", level="critical"})
        for: 2m
        labels: {level: critical}
        annotations:
          summary: "{{ or $labels.about $labels.stream_name }} is at its limit"
      # A server needs some seconds to see a new kind of stall, so a short gap does not count.
      - alert: TrunklineConsumerStuck
        expr: >
          max without (level, kind, instance, server_name) (max_over_time(
          trunkline_trouble{kind=~"no_client|pulls_refused|max_ack_pending|redelivering|terminating|flow_control|ack_floor|dead_letters"}[30s]))
        for: 5m
        labels: {level: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer_name }} of {{ $labels.stream_name }} is stuck"
      - alert: TrunklineConsumerStuck
        expr: >
          max without (level, kind, instance, server_name) (max_over_time(
          trunkline_trouble{kind=~"no_client|pulls_refused|max_ack_pending|redelivering|ack_floor|dead_letters", level="critical"}[30s]))
        for: 5m
        labels: {level: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer_name }} of {{ $labels.stream_name }} is stuck"
      - alert: TrunklineMessagesExpireUnread
        expr: max without (level, instance, server_name) (trunkline_trouble{kind=~"max_age"})
        for: 1m
        labels: {level: warning}
        annotations:
          summary: "Messages of {{ $labels.stream_name }} reach max_age before a consumer has read them"
      - alert: TrunklineMessagesExpireUnread
        expr: >
          max without (level, instance, server_name) (max_over_time(
          trunkline_trouble{kind=~"max_age", level="critical"}[30s]))
        for: 1m
        labels: {level: critical}
        annotations:
          summary: "Messages of {{ $labels.stream_name }} have expired unread"
      - alert: TrunklineDeadLetters
        expr: max without (instance, server_name) (max_over_time(trunkline_trouble{kind=~"letters_waiting"}[2m]))
        for: 5m
        annotations:
          summary: "{{ $labels.stream_name }} holds dead letters that nobody has read"
      - alert: TrunklineDuplicateName
        expr: trunkline_trouble{kind=~"duplicate_name"}
        for: 1m
        annotations:
          summary: "{{ $labels.about }} is used by two servers"
      - alert: TrunklineLeftPaused
        expr: >
          max without (instance, server_name) (max_over_time(trunkline_trouble{kind=~"paused"}[2m]))
          or trunkline_trouble{kind=~"lame_duck"}
        for: 1h
        annotations:
          summary: "{{ or $labels.about $labels.consumer_name }}: {{ $labels.kind }} for an hour"
      - alert: TrunklineMigrationUnfinished
        expr: max without (instance, server_name) (max_over_time(trunkline_trouble{kind=~"filling"}[2m]))
        for: 7d
        annotations:
          summary: "{{ $labels.stream_name }} has waited a week for its cut-over"
      - alert: TrunklineNoLeader
        expr: trunkline_trouble{kind=~"no_leader|stream_waits"}
        for: 1m
        annotations:
          summary: "{{ or $labels.about $labels.stream_name }} has no leader"
      - alert: TrunklinePeerMissing
        expr: >
          max without (instance, server_name) (trunkline_trouble{kind=~"replica_missing|origin_down", level!="notice"})
          or trunkline_trouble{kind=~"server_missing|replica_behind|route_down|leaf_down|gateway_down", level!="notice"}
        for: 5m
        annotations:
          summary: "{{ or $labels.stream_name $labels.about }}: {{ $labels.kind }}"
      - alert: TrunklineCredentialEnds
        expr: trunkline_trouble{kind=~"certificate|token"}
        annotations:
          summary: "{{ $labels.about }} has expired, or expires soon"
      - alert: TrunklineStoreNotEncrypted
        expr: trunkline_trouble{kind=~"not_encrypted"}
        annotations:
          summary: "{{ $labels.server_name }} has an empty encryption key"
      - alert: TrunklineArchiveBehind
        expr: trunkline_archive_lag_seconds > 900
        annotations:
          summary: "{{ $labels.server_name }} has changes older than 15 minutes that are not archived"
      - alert: TrunklineArchiveTrouble
        expr: trunkline_trouble{kind=~"archive_unreachable|archive_behind|archive_damaged|archive_forked"}
        for: 5m
        annotations:
          summary: "{{ or $labels.about $labels.stream_name }}: {{ $labels.kind }}"
      - alert: TrunklineSlowConsumers
        expr: trunkline_trouble{kind=~"slow_consumers|slow_drops"}
        annotations:
          summary: "Clients of {{ $labels.server_name }} do not keep up with their messages"
