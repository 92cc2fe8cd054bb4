# Tests of alerts.yaml, for `promtool test rules`. check.py runs them, and fails if an alert never fires here.
# An alert is a series: ALERTS{alertname=..., alertstate="firing", ...}. The labels are those that its texts may use.
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  # Ten hours of a healthy mesh: an election, an upgrade of node 3, a deployment that breaks connections, few failed calls, many writes.
  - interval: 1m
    input_series:
      - { series: 'raft_quorum{zone="Global", instance="global-1"}', values: '1x100 0 1x500' }
      - { series: 'raft_quorum{zone="Global", instance="global-2"}', values: '1x600' }
      - { series: 'leader{zone="Global", instance="global-1"}', values: '1x100 0x500' }
      - { series: 'leader{zone="Global", instance="global-2"}', values: '0x101 1x499' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-1", member="3"}', values: '1x200 0x3 1x400' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-2", member="3"}', values: '1x200 0x3 1x400' }
      - { series: 'store_disk_refuses{zone="Global", instance="global-1"}', values: '0x600' }
      - { series: 'store_disk_free_bytes{zone="Global", instance="global-1"}', values: '5e9x600' }
      - { series: 'store_size_bytes{zone="Global", instance="global-1"}', values: '1e9x600' }
      - { series: 'store_max_size_bytes{zone="Global", instance="global-1"}', values: '2e9x600' }
      - { series: 'resources_count{zone="Global", instance="global-1", resource_type="Zone"}', values: '2x600' }
      # Zone east moves from one node to another, which leaves a number behind that grows.
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-1", zone_name="east"}', values: '1x300 0x300' }
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-2", zone_name="east"}', values: '0x301 1x299' }
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-2", zone_name="west"}', values: '1x600' }
      - { series: 'kds_zone_active_connections{zone="east", instance="zone-cp", zone_name="east"}', values: '1x300 0 1x299' }
      - { series: 'identity_ca_expiration_timestamp_seconds{zone="east", instance="zone-cp", mesh="default", identity="vault"}', values: '1296000x600' }
      - { series: 'store_revision{zone="Global", instance="global-1"}', values: '0+600x600' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-1", zone_name="east"}', values: '10x300 10+600x300' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-2", zone_name="east"}', values: '10x600' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-2", zone_name="west"}', values: '10x600' }
      - { series: 'kds_held_removals{zone="Global", instance="global-2", zone_name="east", resource_type="MeshService"}', values: '0x400 3x8 0x200' }
      - { series: 'zone_ingresses_silent{zone="east", instance="zone-cp", zone_name="west"}', values: '0x400 1x2 0x200' }
      - { series: 'xds_nacks_total{zone="east", instance="zone-cp", type_url="listener"}', values: '3x600' }
      # 10 calls per second, 1 per cent of them fail; at minute 500 a third fails for 2 minutes.
      - { series: 'ursa_client_requests_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", outcome="answered"}', values: '0+594x600' }
      - { series: 'ursa_client_requests_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", outcome="refused"}', values: '0+100x600' }
      - { series: 'ursa_client_requests_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", outcome="failed"}', values: '0+6x500 3000+300x2 3606+6x97' }
      # Connections of an HTTP service that fail are tried again. Of this TCP service every fifth fails, but it has few.
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", outcome="failed"}', values: '0+60x600' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", outcome="established"}', values: '0+60x600' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_zone="east", outcome="failed"}', values: '0+1x600' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_zone="east", outcome="established"}', values: '0+4x600' }
    promql_expr_test:
      - { eval_time: 600m, expr: 'count_over_time(ALERTS{alertstate="firing"}[10h])', exp_samples: [] }

  # The same for what takes a day to fire.
  - interval: 1m
    input_series:
      # The chart renews a certificate of 90 days when 30 are left; here two hours later.
      - { series: 'node_certificate_expiration_timestamp_seconds{zone="Global", instance="global-1"}', values: '2592000x120 7776000x1480' }
      # A service that always takes a second.
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", le="0.75"}', values: '0+100x1600' }
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", le="1.0"}', values: '0+600x1600' }
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_zone="west", le="+Inf"}', values: '0+600x1600' }
    promql_expr_test:
      - { eval_time: 1560m, expr: 'count_over_time(ALERTS{alertstate="firing"}[26h])', exp_samples: [] }

  - interval: 1m
    input_series:
      - { series: 'raft_quorum{zone="Global", instance="global-1"}', values: '0x30' }
      - { series: 'store_disk_refuses{zone="Global", instance="global-1"}', values: '1x30' }
      - { series: 'store_disk_free_bytes{zone="Global", instance="global-1"}', values: '1e8x30' }
      - { series: 'store_size_bytes{zone="Global", instance="global-1"}', values: '1.8e9x30' }
      - { series: 'store_max_size_bytes{zone="Global", instance="global-1"}', values: '2e9x30' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaNoQuorum", alertstate="firing", severity="critical", zone="Global"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaDiskRefusesWrites", alertstate="firing", severity="critical", zone="Global", instance="global-1"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaDiskAlmostFull", alertstate="firing", severity="warning", zone="Global", instance="global-1"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaStoreAlmostFull", alertstate="firing", severity="warning", zone="Global"}' }

  # Node 3 is cut off: it takes the others for dead, and the leader, node 1, takes it for dead.
  - interval: 1m
    input_series:
      - { series: 'leader{zone="Global", instance="global-1"}', values: '1x30' }
      - { series: 'leader{zone="Global", instance="global-3"}', values: '0x30' }
      - { series: 'raft_quorum{zone="Global", instance="global-1"}', values: '1x30' }
      - { series: 'raft_quorum{zone="Global", instance="global-3"}', values: '0x30' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-1", member="1"}', values: '1x30' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-1", member="3"}', values: '0x30' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-3", member="1"}', values: '0x30' }
      - { series: 'raft_member_healthy{zone="Global", instance="global-3", member="3"}', values: '1x30' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaNodeDown", alertstate="firing", severity="warning", zone="Global", member="3"}' }

  # The only node of the global dies. The zone notices too, and its CA has six days left.
  - interval: 1m
    input_series:
      - { series: 'raft_quorum{zone="Global", instance="global-1"}', values: '1x10 stale' }
      - { series: 'raft_quorum{zone="east", instance="zone-cp"}', values: '1x30' }
      - { series: 'kds_zone_active_connections{zone="east", instance="zone-cp", zone_name="east"}', values: '1x10 0x20' }
      - { series: 'identity_ca_expiration_timestamp_seconds{zone="east", instance="zone-cp", mesh="default", identity="vault"}', values: '518400x30' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaControlPlaneDown", alertstate="firing", severity="critical", zone="Global"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaGlobalUnreachable", alertstate="firing", severity="warning", zone="east"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaCaExpires", alertstate="firing", severity="critical", zone="east", mesh="default", identity="vault"}' }

  # A token that nobody renews.
  - interval: 5m
    input_series:
      - { series: 'tokens_expiring{zone="east", kind="dataplane", instance="east-1"}', values: '2x30' }
      - { series: 'tokens_expiring{zone="east", kind="zone", instance="east-1"}', values: '0x30' }
    promql_expr_test:
      - eval_time: 2h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaTokenExpires", alertstate="firing", severity="warning", zone="east", kind="dataplane"}' }

  # A certificate that nobody renews.
  - interval: 5m
    input_series:
      - { series: 'node_certificate_expiration_timestamp_seconds{zone="Global", instance="global-1"}', values: '2592000x400' }
      - { series: 'node_certificate_expiration_timestamp_seconds{zone="Global", instance="global-2"}', values: '7776000x400' }
    promql_expr_test:
      - eval_time: 30h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaNodeCertificateExpires", alertstate="firing", severity="warning", zone="Global", instance="global-1"}' }

  # Of three zones, west is offline, and north does not take the change of minute 10. West lacks it too, but that is no second alert.
  - interval: 1m
    input_series:
      - { series: 'resources_count{zone="Global", instance="global-1", resource_type="Zone"}', values: '3x40' }
      - { series: 'store_revision{zone="Global", instance="global-1"}', values: '7x10 8x30' }
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-1", zone_name="east"}', values: '1x40' }
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-1", zone_name="west"}', values: '0x40' }
      - { series: 'kds_zone_active_connections{zone="Global", instance="global-1", zone_name="north"}', values: '1x40' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-1", zone_name="east"}', values: '0x40' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-1", zone_name="west"}', values: '0x10 1x30' }
      - { series: 'kds_zone_lag_revisions{zone="Global", instance="global-1", zone_name="north"}', values: '0x10 1x30' }
      - { series: 'kds_held_removals{zone="Global", instance="global-1", zone_name="north", resource_type="Mesh"}', values: '1x40' }
      - { series: 'kds_held_removals{zone="Global", instance="global-1", zone_name="north", resource_type="Secret"}', values: '2x40' }
      - { series: 'zone_ingresses_silent{zone="east", instance="zone-cp", zone_name="west"}', values: '1x40' }
      - { series: 'xds_nacks_total{zone="east", instance="zone-cp", type_url="listener"}', values: '3x33 4x7' }
      - { series: 'xds_proxies_behind{zone="east", instance="zone-cp", cause="refused"}', values: '0x33 1x7' }
    promql_expr_test:
      - eval_time: 38m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaZoneOffline", alertstate="firing", severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaZoneBehind", alertstate="firing", severity="warning", zone_name="north"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaDeletionsPending", alertstate="firing", severity="warning", zone="Global", zone_name="north"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaZoneIngressSilent", alertstate="firing", severity="critical", zone="east", zone_name="west"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaProxiesBehind", alertstate="firing", severity="warning", zone="east"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaConfigurationRefused", alertstate="firing", severity="warning", zone="east"}' }

  # No zone is connected: there is not even a number of connections.
  - interval: 1m
    input_series:
      - { series: 'resources_count{zone="Global", instance="global-1", resource_type="Zone"}', values: '3x40' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaZoneOffline", alertstate="firing", severity="warning"}' }

  # pay fails in the namespace staging, which has a fiftieth of its calls, and works in shop.
  - interval: 1m
    input_series:
      - { series: 'ursa_client_requests_total{mesh="default", service_peer_name="pay", service_peer_namespace="shop", service_peer_zone="east", outcome="answered"}', values: '0+980x30' }
      - { series: 'ursa_client_requests_total{mesh="default", service_peer_name="pay", service_peer_namespace="staging", service_peer_zone="east", outcome="failed"}', values: '0+20x30' }
    alert_rule_test:
      - eval_time: 30m
        alertname: UrsaCallsFail
        exp_alerts:
          - exp_labels: { severity: critical, mesh: default, service_peer_name: pay, service_peer_namespace: staging, service_peer_zone: east }
            exp_annotations:
              summary: 100% of the calls to pay.staging in zone east fail
              description: >-
                They get an error of the service, or no complete answer. `ursactl traffic pay.staging` says who is
                concerned, and which change may be the cause. `ursactl why CALLER pay.staging` finds where a call ends.
                See docs/operate/troubleshooting.md#503-504-429-or-slow

  # A tenth of the calls to api fails; of the connections to the database, every fifth.
  - interval: 1m
    input_series:
      - { series: 'ursa_client_requests_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", outcome="answered"}', values: '0+90x30' }
      - { series: 'ursa_client_requests_total{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", outcome="failed"}', values: '0+10x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east", outcome="failed"}', values: '0+10x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east", outcome="established"}', values: '0+40x30' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaCallsFail", alertstate="firing", severity="critical", mesh="default", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west"}' }
          - { value: 1, labels: 'ALERTS{alertname="UrsaConnectionsFail", alertstate="firing", severity="critical", mesh="default", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east"}' }

  # A denial refuses all connections of report. Only at queue, an allowed caller fails too.
  - interval: 1m
    input_series:
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="report", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east", outcome="failed"}', values: '0+900x30' }
      - { series: 'ursa_client_refused_on_purpose{mesh="default", zone="east", service_name="report", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east"}', values: '1+0x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east", outcome="failed"}', values: '0+0x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="db", service_peer_namespace="shop", service_peer_zone="east", outcome="established"}', values: '0+40x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="report", service_peer_name="queue", service_peer_namespace="shop", service_peer_zone="east", outcome="failed"}', values: '0+900x30' }
      - { series: 'ursa_client_refused_on_purpose{mesh="default", zone="east", service_name="report", service_peer_name="queue", service_peer_namespace="shop", service_peer_zone="east"}', values: '1+0x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="queue", service_peer_namespace="shop", service_peer_zone="east", outcome="failed"}', values: '0+10x30' }
      - { series: 'ursa_client_connections_total{mesh="default", zone="east", service_name="web", service_peer_name="queue", service_peer_namespace="shop", service_peer_zone="east", outcome="established"}', values: '0+40x30' }
    promql_expr_test:
      - eval_time: 30m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaConnectionsFail", alertstate="firing", severity="critical", mesh="default", service_peer_name="queue", service_peer_namespace="shop", service_peer_zone="east"}' }

  # Calls took less than 50 ms yesterday, and take up to a second from minute 1500 on.
  - interval: 1m
    input_series:
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", le="0.05"}', values: '0+600x1500 900000x60' }
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", le="0.5"}', values: '0+600x1500 900000x60' }
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", le="1.0"}', values: '0+600x1560' }
      - { series: 'http_client_request_duration_seconds_bucket{mesh="default", zone="east", service_name="web", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west", le="+Inf"}', values: '0+600x1560' }
    promql_expr_test:
      - eval_time: 1550m
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertname="UrsaCallsSlow", alertstate="firing", severity="warning", mesh="default", service_peer_name="api", service_peer_namespace="shop", service_peer_zone="west"}' }
