# Envoy as a sidecar of an application, in front of the gRPC ports of three nodes at 10.0.0.1 to 10.0.0.3. See docs/clients/grpc.md.
static_resources:
  listeners:
    # Tokens arrive here without TLS. Give the listener a certificate before you let other machines reach it.
    - address: { socket_address: { address: 127.0.0.1, port_value: 7000 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: cirrus
                route_config:
                  virtual_hosts:
                    - name: cirrus
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          route: { cluster: cirrus, timeout: 0s, idle_timeout: 0s }
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: cirrus
      load_assignment:
        cluster_name: cirrus
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 7100 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 7100 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.3, port_value: 7100 } } }
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http2_protocol_options: {} }
      health_checks:
        - grpc_health_check: {}
          interval: 0.5s
          no_traffic_interval: 0.5s
          timeout: 1s
          unhealthy_threshold: 1
          healthy_threshold: 1
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          common_tls_context:
            validation_context:
              trusted_ca: { filename: /etc/envoy/cirrus-ca.crt }
