# The application of the trial Pods of `ursactl install`. It is an Envoy, because Ursa's images have no other HTTP client or server.
# Port 8080 answers with the caller's identity. Port 8081 passes connections to $TARGET, and so through the Pod's sidecar.
static_resources:
  listeners:
    - address: { socket_address: { address: "$(POD_IP)", port_value: 8080 } }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: server
                forward_client_cert_details: ALWAYS_FORWARD_ONLY
                http_filters: [{ name: router, typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router } }]
                route_config:
                  response_headers_to_add: [{ header: { key: caller, value: "%REQ(x-forwarded-client-cert)%" } }]
                  virtual_hosts: [{ name: all, domains: ["*"], routes: [{ match: { prefix: / }, direct_response: { status: 200 } }] }]
    - address: { socket_address: { address: 127.0.0.1, port_value: 8081 } }
      filter_chains:
        - filters:
            - name: tcp
              typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: client, cluster: target }
  clusters:
    - name: target
      type: STRICT_DNS
      dns_refresh_rate: 1s
      dns_lookup_family: V4_PREFERRED
      load_assignment:
        cluster_name: target
        endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: $TARGET, port_value: 80 } } } }] }]
