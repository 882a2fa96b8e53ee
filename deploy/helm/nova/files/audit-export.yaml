# Configures the OpenTelemetry Collector to send a node's audit logs over OTLP/HTTP. The package and
# the chart both use this file. See docs/operations/audit-export.md.
#
# A second --config must set exporters.otlp_http.endpoint. Also pass
# --feature-gates=stanza.synchronousLogEmitter, or the Collector stores the offsets of records that
# it has not sent, and loses them when it stops.
extensions:
  file_storage:
    directory: ${env:NOVA_EXPORT_DIR:-/var/lib/nova/audit-export}
    fsync: true

receivers:
  file_log/shared: &reader
    include:
      - ${env:NOVA_LOG_DIR:-/var/log/nova}/{a,b,syscalls}/audit.jsonl*
    exclude: ["/**/*.gz"]
    start_at: beginning
    poll_interval: 1s
    storage: file_storage
    include_file_name: false
    include_file_path: true
    # The body must be the exact line, or its hash changes.
    preserve_leading_whitespaces: true
    preserve_trailing_whitespaces: true
    force_flush_period: 0s
    resource:
      service.name: nova-audit
      host.name: ${env:NOVA_NODE}
    operators:
      # Each directory has its own hash chain.
      - id: log
        type: add
        field: resource["nova.audit.log"]
        value: EXPR(join(split(attributes["log.file.path"], "/")[:-1], "/"))
      # A line that lacks one of these fields is still sent.
      - id: time
        type: regex_parser
        regex: '"time":"(?P<time>[^"]+)"'
        on_error: send_quiet
        timestamp: {parse_from: attributes.time, layout_type: gotime, layout: "2006-01-02T15:04:05.999999Z07:00"}
      - id: trace
        type: regex_parser
        regex: '"trace_id":"(?P<trace_id>[0-9a-f]{32})"'
        on_error: send_quiet
        trace: {trace_id: {parse_from: attributes.trace_id}}

  # Separate, so that a compromised dedicated supervisor cannot delay the shared logs.
  file_log/dedicated:
    <<: *reader
    include:
      - ${env:NOVA_DEDICATED_DIR:-/var/lib/nova-dedicated}/*/own/audit.jsonl*
    # It chooses the number and contents of its files, and each open one buffers 100 lines.
    max_concurrent_files: 2
    max_log_size: 256KiB
    # Files are told apart by their first bytes, so one can pass its offset on to another
    # supervisor's log. An offset beyond the end of that log would silence it.
    on_truncate: read_whole_file

exporters:
  otlp_http:
    # The log is the queue: an offset advances only when the receiver has responded.
    sending_queue: {enabled: false}
    retry_on_failure: {initial_interval: 1s, max_elapsed_time: 0s}

service:
  extensions: [file_storage]
  pipelines:
    logs:
      receivers: [file_log/shared, file_log/dedicated]
      exporters: [otlp_http]
  telemetry:
    # The default port would conflict with that of another Collector on the host.
    metrics: {level: none}
