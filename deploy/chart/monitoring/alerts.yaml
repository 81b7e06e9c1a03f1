# Alerts for Prometheus. Use this file as one of its `rule_files`, or let the Helm chart create a PrometheusRule of it.
# docs/alerts.md has a section for each alert: what it means, and what to do.
groups:
  - name: landbridge-clusters
    rules:
      - alert: LandbridgePeerDown
        expr: max by (cluster, peer) (landbridge_peer_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of cluster {{ $labels.peer }} responds to cluster {{ $labels.cluster }}
          command: clusterctl status
          runbook: docs/alerts.md#landbridgepeerdown
      - alert: LandbridgePeerNotSynced
        expr: max by (cluster, peer) (landbridge_apiserver_peer_state{state="synced"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Updates from cluster {{ $labels.peer }} are not reaching cluster {{ $labels.cluster }}
          command: clusterctl peers
          runbook: docs/alerts.md#landbridgepeernotsynced
      - alert: LandbridgeNodeUnreachable
        expr: max by (cluster, to_cluster) (landbridge_agent_unreachable_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes of cluster {{ $labels.to_cluster }} do not respond to a node of cluster {{ $labels.cluster }}"
          command: clusterctl check
          runbook: docs/alerts.md#landbridgenodeunreachable
      - alert: LandbridgePathDegraded
        expr: max by (cluster, to_cluster) (landbridge_agent_degraded_nodes) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Paths from cluster {{ $labels.cluster }} to cluster {{ $labels.to_cluster }} are lossy or slow
          command: clusterctl status
          runbook: docs/alerts.md#landbridgepathdegraded
      - alert: LandbridgeHandshakeOld
        expr: max by (cluster, to_cluster) (landbridge_agent_wireguard_handshake_age_seconds) > 180
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has no WireGuard session with a node of cluster {{ $labels.to_cluster }}
          command: clusterctl status
          runbook: docs/alerts.md#landbridgehandshakeold
      - alert: LandbridgeSingleBorderNode
        expr: sum by (cluster) (landbridge_agent_border_node) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has only one working border node
          command: clusterctl nodes -o wide
          runbook: docs/alerts.md#landbridgesinglebordernode
      - alert: LandbridgeLinkDown
        expr: max by (cluster, to_cluster) (landbridge_agent_forwarder_links{state=~"down|lossy"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A link between a border node and a node of cluster {{ $labels.cluster }} or {{ $labels.to_cluster }} is down or lossy
          command: clusterctl status
          runbook: docs/alerts.md#landbridgelinkdown
      - alert: LandbridgeServiceErrors
        expr: max by (cluster, called_service) (landbridge_agent_service_failing) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Many connections from cluster {{ $labels.cluster }} to {{ $labels.called_service }} are refused or not answered
          command: clusterctl services {{ $labels.called_service }} -o wide
          runbook: docs/alerts.md#landbridgeserviceerrors
      - alert: LandbridgeBackendEjected
        expr: max by (cluster, called_service) (landbridge_agent_service_ejected_backends) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Clients in cluster {{ $labels.cluster }} have ejected {{ $value }} ready backends of {{ $labels.called_service }}
          command: clusterctl status
          runbook: docs/alerts.md#landbridgebackendejected
      - alert: LandbridgeDrainForgotten
        expr: max by (cluster, peer, part) (landbridge_drain_age_seconds) > 86400
        for: 5m
        labels: {severity: info}
        annotations:
          summary: Cluster {{ $labels.cluster }} has drained {{ $labels.peer }} {{ $labels.part }} for {{ $value | humanizeDuration }}
          command: clusterctl status
          runbook: docs/alerts.md#landbridgedrainforgotten
      - alert: LandbridgeServiceWithoutBackends
        expr: max by (cluster, global_service) (landbridge_agent_service_without_backends) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Connections from cluster {{ $labels.cluster }} to {{ $labels.global_service }} fail, because no cluster has a backend
          command: clusterctl services
          runbook: docs/alerts.md#landbridgeservicewithoutbackends
      - alert: LandbridgeFailover
        expr: max by (cluster, global_service, to_cluster) (landbridge_agent_failover_share_ratio) > 0
        for: 1m
        labels: {severity: info}
        annotations:
          summary: >-
            The preferred clusters of {{ $labels.global_service }} are not healthy, so that {{ $labels.to_cluster }} gets
            {{ $value | humanizePercentage }} of its connections from {{ $labels.cluster }}
          command: clusterctl services
          runbook: docs/alerts.md#landbridgefailover

  - name: landbridge-control-plane
    rules:
      - alert: LandbridgeApiserverDown
        expr: up{job="landbridge-apiserver"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The apiserver {{ $labels.instance }} of cluster {{ $labels.cluster }} does not respond
          command: clusterctl check
          runbook: docs/alerts.md#landbridgeapiserverdown
      - alert: LandbridgeStoreWithoutLeader
        expr: max by (cluster) (etcd_server_has_leader{job="landbridge-apiserver"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store of cluster {{ $labels.cluster }} has lost quorum and cannot accept writes
          command: clusterctl explain M0103
          runbook: docs/alerts.md#landbridgestorewithoutleader
      - alert: LandbridgeNoPublisher
        # An apiserver without a pod has no metrics at all.
        expr: >-
          max by (cluster) (landbridge_apiserver_publisher_active) == 0
          or (count by (cluster) (up{job="landbridge-agent"}) unless count by (cluster) (up{job="landbridge-apiserver"}))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No apiserver is publishing updates for cluster {{ $labels.cluster }}
          command: clusterctl explain M0102
          runbook: docs/alerts.md#landbridgenopublisher
      - alert: LandbridgeStoreNearlyFull
        expr: landbridge_apiserver_store_size_bytes / (landbridge_apiserver_store_limit_bytes > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The store of cluster {{ $labels.cluster }} is {{ $value | humanizePercentage }} full
          command: clusterctl explain M0107
          runbook: docs/alerts.md#landbridgestorenearlyfull
      - alert: LandbridgeLimitNearlyReached
        expr: max by (cluster, limit, peer) (landbridge_apiserver_limit_usage_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its limit for {{ $labels.limit }}{{ with $labels.peer }} of cluster {{ . }}{{ end }}
          command: clusterctl status {{ $labels.cluster }}
          runbook: docs/alerts.md#landbridgelimitnearlyreached
      - alert: LandbridgeProblem
        expr: max by (cluster, code) (landbridge_apiserver_problems) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has {{ $value }} problems with code {{ $labels.code }}
          command: clusterctl explain {{ $labels.code }}
          runbook: docs/alerts.md#landbridgeproblem
      - alert: LandbridgeCertificateNotRenewed
        # Certificates are renewed when a third of their validity is left.
        expr: >-
          (landbridge_cert_expiry_timestamp_seconds{certificate!="ca"} - time())
          / (landbridge_cert_expiry_timestamp_seconds - landbridge_cert_start_timestamp_seconds) < 0.3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The certificate "{{ $labels.certificate }}" of {{ $labels.instance }} was not renewed in time
          command: clusterctl certs
          runbook: docs/alerts.md#landbridgecertificatenotrenewed
      - alert: LandbridgeCaExpires
        expr: min by (cluster) (landbridge_cert_expiry_timestamp_seconds{certificate="ca"}) - time() < 180 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The CA of cluster {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}
          command: clusterctl replace-ca {{ $labels.cluster }}
          runbook: docs/alerts.md#landbridgecaexpires

  - name: landbridge-nodes
    rules:
      - alert: LandbridgeAgentDown
        expr: up{job="landbridge-agent"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent {{ $labels.instance }} of cluster {{ $labels.cluster }} does not respond
          command: clusterctl nodes
          runbook: docs/alerts.md#landbridgeagentdown
      - alert: LandbridgeNodeOutdated
        # The age metric is absent until the agent has read the store for the first time.
        expr: landbridge_agent_store_age_seconds > 60 or landbridge_agent_store_synced == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} is not receiving updates from the store
          command: clusterctl explain M0302
          runbook: docs/alerts.md#landbridgenodeoutdated
      - alert: LandbridgeCrashLoop
        expr: landbridge_agent_recent_crashes >= 3
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.program }} on {{ $labels.instance }} has crashed {{ $value }} times in ten minutes"
          command: clusterctl explain M0317
          runbook: docs/alerts.md#landbridgecrashloop
      - alert: LandbridgeMapNearlyFull
        expr: landbridge_agent_map_entries / landbridge_agent_map_max_entries > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The BPF map {{ $labels.map }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          command: clusterctl explain M0305
          runbook: docs/alerts.md#landbridgemapnearlyfull
      - alert: LandbridgeMapFull
        expr: landbridge_agent_map_full == 1 or increase(landbridge_agent_map_rejected_entries_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The BPF map {{ $labels.map }} of {{ $labels.instance }} is full, and entries are missing
          command: clusterctl explain M0305
          runbook: docs/alerts.md#landbridgemapfull
      - alert: LandbridgeBgpSessionDown
        expr: landbridge_agent_bgp_session_up == 0 or landbridge_agent_bfd_session_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has no BGP or BFD session with router {{ $labels.router }}'
          command: clusterctl explain M0322
          runbook: docs/alerts.md#landbridgebgpsessiondown
      - alert: LandbridgeDrops
        # Drops by policies and of nested tunnels are intentional, and scans of closed ports are not a fault.
        expr: >-
          sum by (cluster, instance, reason)
          (rate(cilium_drop_count_total{job="landbridge-agent", reason!~"Policy denied.*|Encapsulation.*|Connection goes to.*"}[5m])) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} packets per second: {{ $labels.reason }}"
          command: clusterctl observe --verdict DROPPED
          runbook: docs/alerts.md#landbridgedrops
      - alert: LandbridgeFlowsLost
        expr: rate(hubble_lost_events_total{job="landbridge-agent", source="perf_event_ring_buffer"}[5m]) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} is losing {{ $value | humanize }} flow events per second"
          command: clusterctl observe
          runbook: docs/alerts.md#landbridgeflowslost
