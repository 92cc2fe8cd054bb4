# Alerting rules for Prometheus. docs/operate/operations.md says how to install them. `check.py` tests them with `alerts_test.yaml`.
# critical: calls fail, or nothing can be changed. warning: look at it today.
groups:
  - name: ursa-control-planes
    rules:
      - alert: UrsaNoQuorum
        expr: max by (zone) (raft_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The control plane {{ $labels.zone }} has no leader
          description: >-
            Nothing can be changed there. Calls between services go on. Run `ursactl cluster status`, and start the nodes that are down.
            See docs/operate/troubleshooting.md#no-leader

      # The other rules need a node that answers. This one ends after a day, so that a removed control plane is forgotten.
      - alert: UrsaControlPlaneDown
        expr: max by (zone) (last_over_time(raft_quorum[1d])) unless max by (zone) (raft_quorum)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No node of the control plane {{ $labels.zone }} answers Prometheus
          description: >-
            Nothing can be changed there, and its other alerts cannot fire. Calls between services go on. Start its nodes.
            See docs/operate/troubleshooting.md#no-leader

      # As the leader sees it: a node that is cut off takes all others for dead.
      - alert: UrsaNodeDown
        expr: min by (zone, member) (raft_member_healthy and on (instance) leader == 1) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.member }} of the control plane {{ $labels.zone }} does not answer
          description: >-
            The other nodes work. If more of them fail, nothing can be changed. Start the node, or replace it if it is lost.
            See docs/operate/operations.md#members

      - alert: UrsaDiskRefusesWrites
        expr: store_disk_refuses == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of a control plane node takes no writes ({{ $labels.zone }}, {{ $labels.instance }})
          description: >-
            The disk is full or read-only. Do not restart the node. Make room in the file system of its data_dir, or mount it writable.
            See docs/operate/operations.md#when-a-disk-is-full-read-only-or-slow

      - alert: UrsaDiskAlmostFull
        expr: store_disk_free_bytes < 1024 * 1024 * 1024
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value | humanize1024 }}B are free on the disk of a control plane node ({{ $labels.zone }}, {{ $labels.instance }})
          description: >-
            When it is full, the node refuses all writes. Make room in the file system of its data_dir.
            See docs/operate/operations.md#when-a-disk-is-full-read-only-or-slow

      - alert: UrsaStoreAlmostFull
        expr: max by (zone) (store_size_bytes / store_max_size_bytes) > 0.8
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The store of the control plane {{ $labels.zone }} is {{ $value | humanizePercentage }} full
          description: >-
            When it is full, new resources are refused. Delete resources that nobody needs, or raise store.max_bytes on all nodes.
            See docs/reference/settings.md#store-history-and-events

      # A day is the time that the Helm chart has to renew it.
      - alert: UrsaNodeCertificateExpires
        expr: node_certificate_expiration_timestamp_seconds - time() < 30 * 86400
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: The certificate of a control plane node ends in {{ $value | humanizeDuration }} ({{ $labels.zone }}, {{ $labels.instance }})
          description: >-
            After that, the other nodes refuse this node. Make a new certificate with `global-cp pki node`.
            See docs/operate/operations.md#certificates-of-the-nodes

      - alert: UrsaTokenExpires
        expr: max by (zone, kind) (tokens_expiring) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} tokens of the kind {{ $labels.kind }} expire soon, or have expired ({{ $labels.zone }})'
          description: >-
            A zone or proxy with an expired token cannot reconnect. `ursactl check` names each token.
            See docs/operate/tokens.md#renew-tokens-in-time

  - name: ursa-zones
    rules:
      - alert: UrsaZoneOffline
        expr: |
          max(resources_count{zone="Global", resource_type="Zone"})
            - (count(sum by (zone_name) (kds_zone_active_connections{zone="Global"}) > 0) or vector(0))
          > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Zones that are not connected to the global control plane: {{ $value }}"
          description: >-
            Their services go on, but get no changes. `ursactl zone list` names them. Start the control plane of the zone, or see in its log
            why it does not reach the global control plane. Delete a zone that is gone for good: `ursactl delete zone NAME`.
            See docs/operate/troubleshooting.md#a-zone-is-behind

      # For a Prometheus that scrapes only this zone.
      - alert: UrsaGlobalUnreachable
        expr: max by (zone) (kds_zone_active_connections{zone!="Global"}) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Zone {{ $labels.zone }} does not reach the global control plane
          description: >-
            Its services go on, but get no changes. The log of its control plane says why.
            See docs/operate/troubleshooting.md#a-zone-is-behind

      - alert: UrsaCaExpires
        expr: min by (zone, mesh, identity) (identity_ca_expiration_timestamp_seconds) - time() < 7 * 86400
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: The CA of MeshIdentity {{ $labels.identity }} in mesh {{ $labels.mesh }}, zone {{ $labels.zone }} expires in {{ $value | humanizeDuration }}
          description: >-
            After that, all calls with this identity fail. Rotate the CA. If Vault or cert-manager signs it, `ursactl events` says why the
            renewal fails.
            See docs/reference/identity.md#rotation

      # Behind by more than what was changed in the last 5 minutes: with many writes, a healthy zone is always some revisions behind.
      - alert: UrsaZoneBehind
        expr: |
          min by (zone_name) (kds_zone_lag_revisions{zone="Global"})
            > on () group_left () (max(store_revision{zone="Global"}) - max(store_revision{zone="Global"} offset 5m))
          and on (zone_name) sum by (zone_name) (kds_zone_active_connections{zone="Global"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Zone {{ $labels.zone_name }} is connected, but lacks changes that are older than 5 minutes
          description: >-
            `ursactl events zone {{ $labels.zone_name }}` says what it refuses. A pending deletion also keeps a zone behind.
            See docs/operate/troubleshooting.md#a-zone-is-behind

      # Deletions that need nobody are done after 10 minutes.
      - alert: UrsaDeletionsPending
        expr: sum by (zone, zone_name) (kds_held_removals) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Deletions that wait for your decision: {{ $value }} ({{ $labels.zone }}, zone {{ $labels.zone_name }})"
          description: >-
            Resources were missing after a reconnect. Run `ursactl zone deletions`, then confirm them or keep the resources.
            See docs/operate/operations.md#pending-deletions

      - alert: UrsaZoneIngressSilent
        expr: max by (zone, zone_name) (zone_ingresses_silent) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Ingresses of zone {{ $labels.zone_name }} that zone {{ $labels.zone }} does not reach: {{ $value }}"
          description: >-
            Calls from {{ $labels.zone }} to services that run only in {{ $labels.zone_name }} may fail. Start the zone ingress there, and
            check the network between the zones.
            See docs/guides/call-services.md#when-another-zone-does-not-answer

      - alert: UrsaProxiesBehind
        expr: sum by (zone) (xds_proxies_behind) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Proxies in zone {{ $labels.zone }} that do not run their newest configuration: {{ $value }}"
          description: >-
            They may let in callers whose permission is gone. `ursactl get proxies` names them, and says why.
            See docs/operate/troubleshooting.md#a-proxy-is-behind

      - alert: UrsaConfigurationRefused
        expr: sum by (zone) (increase(xds_nacks_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Envoys in zone {{ $labels.zone }} refuse a configuration
          description: >-
            They keep the configuration that they had. `ursactl events --reason ConfigRefused` says which proxies, and why. Often a policy
            that was changed a moment ago is the cause: see `ursactl history`.
            See docs/operate/troubleshooting.md#a-change-has-no-effect

  - name: ursa-calls
    rules:
      - alert: UrsaCallsFail
        expr: |
          sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (rate(ursa_client_requests_total{outcome="failed"}[3m]))
            / sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (rate(ursa_client_requests_total[3m]))
          > 0.05
          and sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (increase(ursa_client_requests_total{outcome="failed"}[3m])) > 10
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the calls to {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}{{ with $labels.service_peer_zone }} in zone {{ . }}{{ end }} fail
          description: >-
            They get an error of the service, or no complete answer. `ursactl traffic {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}` says who is
            concerned, and which change may be the cause. `ursactl why CALLER {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}` finds where a call ends.
            See docs/operate/troubleshooting.md#503-504-429-or-slow

      # For services that are not HTTP. Of HTTP services the requests are judged, above.
      # A denied connection counts as failed, so the rule leaves out the callers that are refused on purpose.
      - alert: UrsaConnectionsFail
        expr: |
          sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (rate(ursa_client_connections_total{outcome!="established"}[3m])
              unless ignoring (outcome) max_over_time(ursa_client_refused_on_purpose[3m]))
            / sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (rate(ursa_client_connections_total[3m])
              unless ignoring (outcome) max_over_time(ursa_client_refused_on_purpose[3m]))
          > 0.05
          and sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (increase(ursa_client_connections_total{outcome!="established"}[3m])
              unless ignoring (outcome) max_over_time(ursa_client_refused_on_purpose[3m])) > 10
          unless sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone) (rate(ursa_client_requests_total[3m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the connections to {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}{{ with $labels.service_peer_zone }} in zone {{ . }}{{ end }} fail
          description: >-
            `ursactl traffic {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}` says who is concerned. `ursactl why CALLER {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}`
            finds where a connection ends.
            See docs/operate/troubleshooting.md#connection-refused-or-reset

      # Compared with the same time of yesterday, because each service has a speed of its own.
      - alert: UrsaCallsSlow
        expr: |
          (histogram_quantile(0.5, sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone, le) (rate(http_client_request_duration_seconds_bucket[15m]))) > 0.25)
            > 5 * histogram_quantile(0.5, sum by (mesh, service_peer_name, service_peer_namespace, service_peer_zone, le) (rate(http_client_request_duration_seconds_bucket[15m] offset 1d)))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Calls to {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}{{ with $labels.service_peer_zone }} in zone {{ . }}{{ end }} take more than 5 times as long as yesterday
          description: >-
            Half of them take longer than {{ $value | humanizeDuration }}. `ursactl traffic {{ $labels.service_peer_name }}{{ with $labels.service_peer_namespace }}.{{ . }}{{ end }}` says who is
            concerned, and which change may be the cause.
            See docs/operate/troubleshooting.md#503-504-429-or-slow
