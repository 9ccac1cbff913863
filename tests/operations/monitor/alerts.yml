# Tests of the alert rules, for `promtool test rules`. scripts/lint/check-alerts runs them.
rule_files: [../../../docs/prometheus-alerts.yml]
evaluation_interval: 30s
tests:
  - name: a queue goes between warning and critical every 90 s
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="stream_full", level="warning", stream_name="Q", server_name="a"}
        values: 1 1 1 stale _ _ 1 1 1 stale _ _ 1 1 1
      - series: trunkline_trouble{kind="stream_full", level="critical", stream_name="Q", server_name="a"}
        values: _ _ _ 1 1 1 stale _ _ 1 1 1 stale
    alert_rule_test:
      - {eval_time: 90s, alertname: TrunklineNearALimit}
      - &near
        eval_time: 2m
        alertname: TrunklineNearALimit
        exp_alerts:
          - &warning
            exp_labels: {kind: stream_full, level: warning, stream_name: Q}
            exp_annotations: {summary: Q is at or near its limit}
      - {<<: *near, eval_time: 7m}

  - name: a queue stays full while its leader changes
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="stream_full", level="critical", stream_name="Q", server_name="a", instance="a"}
        values: 1 1 1 stale
      - series: trunkline_trouble{kind="stream_full", level="critical", stream_name="Q", server_name="b", instance="b"}
        values: _ _ _ 1 1 1 stale
    alert_rule_test:
      - eval_time: 2m
        alertname: TrunklineNearALimit
        exp_alerts:
          - *warning
          - exp_labels: {kind: stream_full, level: critical, stream_name: Q}
            exp_annotations: {summary: Q is at its limit}
      - {eval_time: 3m, alertname: TrunklineNearALimit}

  - name: a consumer is stuck in changing ways
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="no_client", level="warning", stream_name="Q", consumer_name="c"}
        values: 1 1 1 stale _ _ _ 1 1 1 stale
      - series: trunkline_trouble{kind="redelivering", level="critical", stream_name="Q", consumer_name="c"}
        values: _ _ _ _ 1 1 1 stale _ _ 1 1 1 stale
    alert_rule_test:
      - {eval_time: 4m, alertname: TrunklineConsumerStuck}
      - eval_time: 5m
        alertname: TrunklineConsumerStuck
        exp_alerts:
          - exp_labels: {level: warning, stream_name: Q, consumer_name: c}
            exp_annotations: {summary: Consumer c of Q is stuck}
      - {eval_time: 8m, alertname: TrunklineConsumerStuck}

  - name: a consumer stays paused while its leader changes
    interval: 1m
    input_series:
      - series: trunkline_trouble{kind="paused", level="warning", consumer_name="c", server_name="a"}
        values: 1x30 stale
      - series: trunkline_trouble{kind="paused", level="warning", consumer_name="c", server_name="b"}
        values: _x32 1x40
    alert_rule_test:
      - {eval_time: 59m, alertname: TrunklineLeftPaused}
      - eval_time: 1h
        alertname: TrunklineLeftPaused
        exp_alerts:
          - exp_labels: {kind: paused, level: warning, consumer_name: c}
            exp_annotations: {summary: "c: paused for an hour"}

  - name: a restart raises no alert, and a server that stays away does
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="server_missing", level="critical", about="Server c", server_name="a"}
        values: 1 1 stale _ 1x20
      - series: up{job="trunkline", instance="c"}
        values: 0 0 1 1 0x20
    alert_rule_test:
      - {eval_time: 90s, alertname: TrunklineDown}
      - eval_time: 3m
        alertname: TrunklineDown
        exp_alerts:
          - exp_labels: {job: trunkline, instance: c, level: critical}
            exp_annotations: {summary: c does not answer}
      - {eval_time: 6m, alertname: TrunklinePeerMissing}
      - eval_time: 7m
        alertname: TrunklinePeerMissing
        exp_alerts:
          - exp_labels: {kind: server_missing, level: critical, about: Server c, server_name: a}
            exp_annotations: {summary: "Server c: server_missing"}

  - name: max_age overtakes a consumer now and then
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="max_age", level="warning", stream_name="Q"}
        values: 1 stale 1 1 1 stale
      - series: trunkline_trouble{kind="max_age", level="critical", stream_name="Q"}
        values: _ 1 stale
    alert_rule_test:
      - eval_time: 2m
        alertname: TrunklineMessagesExpireUnread
        exp_alerts:
          - exp_labels: {kind: max_age, level: warning, stream_name: Q}
            exp_annotations: {summary: Messages of Q reach max_age before a consumer has read them}

  - name: an ack floor stands still, dead letters wait, and a name is used twice
    interval: 1m
    input_series:
      - series: trunkline_trouble{kind="ack_floor", level="warning", stream_name="Q", consumer_name="c"}
        values: 1x6
      - series: trunkline_trouble{kind="letters_waiting", level="warning", stream_name="DEAD"}
        values: 1x6
      - series: trunkline_trouble{kind="duplicate_name", level="critical", about="The name a"}
        values: 1x6
    alert_rule_test:
      - eval_time: 5m
        alertname: TrunklineConsumerStuck
        exp_alerts:
          - exp_labels: {level: warning, stream_name: Q, consumer_name: c}
            exp_annotations: {summary: Consumer c of Q is stuck}
      - eval_time: 5m
        alertname: TrunklineDeadLetters
        exp_alerts:
          - exp_labels: {kind: letters_waiting, level: warning, stream_name: DEAD}
            exp_annotations: {summary: DEAD holds dead letters that nobody has read}
      - eval_time: 1m
        alertname: TrunklineDuplicateName
        exp_alerts:
          - exp_labels: {kind: duplicate_name, level: critical, about: The name a}
            exp_annotations: {summary: The name a is used by two servers}
  - name: the archive falls behind
    interval: 1m
    input_series:
      - series: trunkline_archive_lag_seconds{server_name="a"}
        values: 0+60x20
    alert_rule_test:
      - eval_time: 14m
        alertname: TrunklineArchiveBehind
      - eval_time: 16m
        alertname: TrunklineArchiveBehind
        exp_alerts:
          - exp_labels: {server_name: a}
            exp_annotations: {summary: a has changes older than 15 minutes that are not archived}

  - name: lost work alerts at once, and refusals when they last
    interval: 30s
    input_series:
      - series: trunkline_trouble{kind="given_up", level="critical", failure="given_up.max_deliver", about="Server a", stream_name="Q", server_name="a"}
        values: 1 1 stale
      - series: trunkline_trouble{kind="given_up", level="warning", failure="given_up.max_deliver", about="Server a", stream_name="Q", server_name="a"}
        values: _ _ 1 1 1
      - series: trunkline_trouble{kind="refused", level="warning", failure="refused_request.no_responders", about="Server a", account="SHOP", server_name="a"}
        values: 1 1 1 stale _ 1 1 1 1 1 1 1
    alert_rule_test:
      - &lost
        eval_time: 0s
        alertname: TrunklineWorkLost
        exp_alerts:
          - exp_labels: {kind: given_up, level: critical, failure: given_up.max_deliver, stream_name: Q}
            exp_annotations: {summary: "Messages of Q are lost: given_up.max_deliver"}
      - {<<: *lost, eval_time: 2m}
      - {eval_time: 4m, alertname: TrunklineWorkRefused}
      - eval_time: 5m30s
        alertname: TrunklineWorkRefused
        exp_alerts:
          - exp_labels: {kind: refused, level: warning, failure: refused_request.no_responders, account: SHOP}
            exp_annotations: {summary: "Clients of SHOP fail: refused_request.no_responders"}
