package nova.authz

import rego.v1

# The authorization policy for every node. It never changes: `nova-policy` compiles rules into data.
#
# It uses only indexed lookups by workload, peer and group, and prefix and segment comparisons, because
# engines disagree on globs and regular expressions. Rules are never negated and the only default is
# deny: an error makes a rule undefined, and undefined must never grant access. `decision` is always
# an object.

default decision := {"allow": false, "audit": false, "rule_id": "", "credential": "", "reason": "no_grant"}

# ---- Candidates: the rules for this (workload, peer) pair, regardless of the request

# The local workload, as "tenant/name", or one of its pods, as "tenant/name@UID". Its rules are stored
# under that key and under the IDs of its groups, and all of them belong to its own tenant.
local := input.source if input.direction == "egress"

local := input.target if input.direction == "ingress"

local_entry := data.nova.workloads[local]

local_entry := data.nova.pods[local]

subjects := array.concat([local], object.get(local_entry, "groups", []))

tenant := local_entry.tenant

egress := [table | input.direction == "egress"; some subject in subjects; table := data.nova.egress[subject]]

udp := [udp_table | some table in egress; udp_table := table.udp]

# UDP rules have their own tables, so a rule for one protocol can never allow the other.
tables := egress if object.get(input, "protocol", "") == ""

tables := udp if input.protocol == "udp"

ingress := [table |
	input.direction == "ingress"
	some subject in subjects
	table := data.nova.ingress[subject][input.port]
]

candidates contains rule if {
	input.direction == "egress"
	some table in tables
	some rule in table.exact[destination]
}

# The ports of the destination that the tenant's selectors match. A short name refers to the caller's
# own tenant.
callee_ports := ports if {
	contains(input.dest_host, ".") == false
	ports := data.nova.peers[tenant].callees[tenant][input.dest_host]
}

callee_ports := ports if {
	labels := split(input.dest_host, ".")
	count(labels) == 3
	labels[2] == "nova"
	ports := data.nova.peers[tenant].callees[labels[1]][labels[0]]
}

candidates contains rule if {
	input.direction == "egress"
	some port in callee_ports
	port.port == input.dest_port
	some table in tables
	some group in port.groups
	some rule in table.groups[group]
}

candidates contains rule if {
	input.direction == "egress"
	some table in tables
	some entry in table.suffix
	entry.port == input.dest_port
	endswith(input.dest_host, entry.suffix)
	some rule in entry.rules
}

candidates contains rule if {
	input.direction == "egress"
	some table in tables
	some entry in table.cidr
	entry.port == input.dest_port
	destination_is_address
	net.cidr_contains(entry.cidr, input.dest_host)
	some rule in entry.rules
}

# ICMP has no port and uses a separate list, so a TCP rule can never allow it.
candidates contains rule if {
	input.direction == "egress"
	destination_is_address
	some table in egress
	some entry in table.icmp
	net.cidr_contains(entry.cidr, input.dest_host)
	some rule in entry.rules
	rule.icmp.types[input.icmp]
}

# A DNS lookup has no port. Every rule that names the host allows it.
lookup_tables := array.concat(egress, udp) if input.protocol == "dns"

candidates contains rule if {
	input.direction == "egress"
	some table in lookup_tables
	some port in callee_ports
	some group in port.groups
	some rule in table.groups[group]
}

candidates contains rule if {
	input.direction == "egress"
	some table in lookup_tables
	prefix := concat("", [input.dest_host, ":"])
	some key, rules in table.exact
	startswith(key, prefix)
	some rule in rules
}

candidates contains rule if {
	input.direction == "egress"
	some table in lookup_tables
	some entry in table.suffix
	endswith(input.dest_host, entry.suffix)
	some rule in entry.rules
}

# A local SPIFFE ID matches only if the local trust bundle verified the peer.
candidates contains rule if {
	input.direction == "ingress"
	input.peer_ca in {"", "spiffe"}
	some table in ingress
	some rule in table.peer[input.peer]
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	input.peer_ca in {"", "spiffe"}
	some group in data.nova.peers[tenant].callers[input.peer]
	some table in ingress
	some rule in table.groups[group]
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	input.peer_ca in {"", "spiffe"}
	some table in ingress
	some rule in table.tenants[caller_prefix]
	source_ok(rule)
}

# The caller's ID without the name of its workload, as in "spiffe://DOMAIN/t/TENANT/w/".
caller_prefix := trim_suffix(input.peer, name) if {
	parts := split(input.peer, "/")
	name := parts[count(parts) - 1]
	name != ""
}

# External peers are looked up under their own CA, so a CA cannot assert the identities of another
# CA or of the local trust domain.
candidates contains rule if {
	input.direction == "ingress"
	some table in ingress
	some rule in table.external[input.peer_ca].exact[input.peer]
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	some table in ingress
	some entry in table.external[input.peer_ca].prefix
	startswith(input.peer, entry.prefix)
	some rule in entry.rules
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	some name in input.peer_dns
	some table in ingress
	some rule in table.external[input.peer_ca].dns[name]
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	some name in input.peer_dns
	some table in ingress
	some entry in table.external[input.peer_ca].dns_suffix
	endswith(name, entry.suffix)
	some rule in entry.rules
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	some table in ingress
	some rule in table.external[input.peer_ca].cn[input.peer_cn]
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	anonymous
	some table in ingress
	some entry in table.cidr
	net.cidr_contains(entry.cidr, input.src_ip)
	some rule in entry.rules
}

candidates contains rule if {
	namespace := input.peer_pod.namespace
	anonymous
	some table in ingress
	some entry in table.pods
	entry.selector.namespace == namespace
	satisfied := [name | some name, value in entry.selector.labels; input.peer_pod.labels[name] == value]
	count(satisfied) == count(entry.selector.labels)
	some rule in entry.rules
	source_ok(rule)
}

# Tokens arrive with requests, so any client from an allowed source address may connect.
candidates contains rule if {
	input.direction == "ingress"
	input.phase == "connect"
	anonymous
	some table in ingress
	some rules in table.jwt
	some rule in rules
	source_ok(rule)
}

candidates contains rule if {
	input.direction == "ingress"
	input.phase == "request"
	anonymous
	some table in ingress
	some rule in table.jwt[input.jwt.issuer]
	source_ok(rule)
	subject_ok(rule)
	claims_ok(rule)
}

candidates contains rule if {
	some table in tables
	some rule in table.public[format_int(input.dest_port, 10)]
	destination_kind == "public"
}

candidates contains rule if {
	some table in lookup_tables
	some rules in table.public
	some rule in rules
	destination_kind == "public"
}

# Rules for addresses, ordinary pods and tokens apply only to clients without a certificate. A workload
# gains none of them by calling from a matching address.
anonymous if {
	object.get(input, "peer_ca", "") in {"", "spiffe"}
	object.get(input, "peer", "") == ""
}

source_ok(rule) if object.get(rule, "src", "") == ""

source_ok(rule) if net.cidr_contains(rule.src, input.src_ip)

subject_ok(rule) if object.get(rule.jwt, "subject", "") == ""

subject_ok(rule) if rule.jwt.subject == input.jwt.subject

claims_ok(rule) if {
	satisfied := {name | some name, allowed in rule.jwt.claims; some value in input.jwt.claims[name]; allowed[value]}
	count(satisfied) == count(rule.jwt.claims)
}

destination := concat(":", [input.dest_host, format_int(input.dest_port, 10)])

# Hosts are canonical: a DNS name never contains ':' and never consists of only digits and dots.
destination_is_address if contains(input.dest_host, ":")

destination_is_address if trim(input.dest_host, "0123456789.") == ""

destination_labels := split(input.dest_host, ".")

# Mirrors `nova_model::host::HostKind`.
destination_kind := "private" if {
	destination_is_address
	private := ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"]
	count([range | some range in private; net.cidr_contains(range, input.dest_host)]) > 0
} else := "public" if {
	destination_is_address
} else := "host_service" if {
	endswith(input.dest_host, ".host.internal")
} else := "short_name" if {
	count(destination_labels) == 1
} else := "workload" if {
	count(destination_labels) == 3
	destination_labels[2] == "nova"
} else := "service" if {
	count(destination_labels) == 3
	destination_labels[2] == "svc"
} else := "private" if {
	destination_labels[count(destination_labels) - 1] in {"nova", "svc"}
} else := "public" if {
	count(destination_labels) > 1
}

destination_tenant := tenant if destination_kind == "short_name"

destination_tenant := destination_labels[1] if destination_kind in {"workload", "service"}

# ---- Tenant settings: a ceiling overrides a grant, and audit mode overrides a denial

# "open" is audit mode for a pair that needs no rule. "audit" is for an alias, which only a rule can
# resolve. Private addresses and host services have no audit mode.
mode := "ceiling" if {
	ceilings := data.nova.tenants[tenant].ceilings
	input.direction == "egress"
	count([ceiling | some ceiling in ceilings; within(ceiling)]) < count(ceilings)
} else := "open" if {
	data.nova.tenants[tenant].audit == true
	needs_no_rule
} else := "audit" if {
	data.nova.tenants[tenant].audit == true
	destination_kind == "short_name"
} else := "enforce"

needs_no_rule if input.direction == "ingress"

needs_no_rule if {
	destination_kind in {"service", "public"}
	object.get(input, "icmp", "") == ""
}

needs_no_rule if {
	destination_kind == "workload"
	object.get(input, "protocol", "") != "udp"
}

needs_no_rule if {
	data.nova.tenants[tenant].ports[input.dest_host]
	object.get(input, "protocol", "") != "udp"
}

within(_) if destination_tenant == tenant

within(ceiling) if {
	count([entry | some entry in ceiling.deny; has_port(entry); has_host(entry.to)]) == 0
	allows(ceiling)
}

allows(ceiling) if object.get(ceiling, "allow", "all") == "all"

allows(ceiling) if {
	some entry in ceiling.allow
	has_port(entry)
	has_host(entry.to)
}

allows(ceiling) if {
	input.protocol == "dns"
	some entry in ceiling.allow
	has_host(entry.to)
}

has_port(entry) if count(entry.ports) == 0

has_port(entry) if input.dest_port in entry.ports

has_host(to) if to.external == input.dest_host

has_host(to) if {
	pattern := to.external
	startswith(pattern, "*")
	endswith(input.dest_host, trim_prefix(pattern, "*"))
	destination_kind == "public"
}

has_host(to) if {
	range := to.cidr
	destination_is_address
	net.cidr_contains(range, input.dest_host)
}

has_host(to) if {
	name := to.tenant
	other := destination_tenant
	name in {"*", other}
}

has_host(to) if {
	name := to.host_service
	destination_kind == "host_service"
	name in {"*", trim_suffix(input.dest_host, ".host.internal")}
}

# `rules` has the form of `pair`. A request connects in the same way as those that its rules allow.
apply_mode(rules, result) := result if {
	rules.mode == "enforce"
} else := denied("ceiling") if {
	rules.mode == "ceiling"
} else := result if {
	result.allow == true
} else := result if {
	result.reason == "needs_mcp_message"
} else := result if {
	input.readings.literal_paths
	count([rule | some rule in rules.candidates; forwards_verbatim(rule)]) == 0
} else := would_deny(rules.usable[0]) if {
	count(rules.usable) > 0
	auditable(rules)
} else := would_deny({"id": "@audit"}) if {
	rules.mode == "open"
	auditable(rules)
} else := result

# No audit mode allows an upgrade, or an ambiguous path or an invalid override that no rule of the pair accepts.
auditable(rules) if {
	object.get(input, "upgrade", "") == ""
	accepts_ambiguities(rules)
	accepts_override(rules)
}

# ---- Request matching

l7_ok(rule) if {
	method_ok(rule)
	path_ok(rule, input.path)
	extras_ok(rule)
}

l7_ok(rule) if {
	rule.l4 == true
	options_ok(rule)
	override_ok(rule)
}

# Redundant fast path: most requests are unambiguous and not upgrades.
extras_ok(_) if {
	object.get(input, "upgrade", "") == ""
	object.get(input, "readings", "") == ""
	contains(input.path, "%2F") == false
	input.path != "/<invalid>"
}

extras_ok(rule) if {
	upgrade_ok(rule)
	options_ok(rule)
	readings_ok(rule)
}

# The rule options required by this path's ambiguities: an encoded slash, which is always "%2F" in a
# canonical path, and each kind of alternative interpretation in `input.readings`. A rule matches
# only if it enables all of them. No option admits an invalid target.
required_options := ["any_path"] if {
	input.path == "/<invalid>"
} else := array.concat(
	array.concat(
		["literal_paths" | input.readings.literal_paths],
		["encoded_slash" | path := input.path; contains(path, "%2F")],
	),
	[option | some option in ["encoded_percent", "empty_segments"]; input.readings[option]],
)

options_ok(_) if count(required_options) == 0

options_ok(rule) if {
	count(required_options) > 0
	satisfied := [option | some option in required_options; has_option(rule, option)]
	count(satisfied) == count(required_options)
}

has_option(rule, option) if rule[option] == true

# A rule that matches no paths cannot misread one.
has_option(rule, option) if {
	rule.l4 == true
	option in {"encoded_slash", "encoded_percent", "empty_segments"}
}

has_option(rule, _) if forwards_verbatim(rule)

# No interpretation of a target can defeat a rule that restricts no path.
forwards_verbatim(rule) if {
	rule.l4 == true
	lenient(rule)
}

forwards_verbatim(rule) if {
	some prefix in rule.prefix
	prefix == "/"
	lenient(rule)
}

# Nothing but the rule's methods and paths depends on how a server interprets the request.
lenient(rule) if {
	object.get(rule, "credential", "") == ""
	count([key | some key in ["strict", "mcp", "refuses"]; rule[key]]) == 0
	count([true | data.nova.site_module_count]) == 0
}

readings := [path | some paths in input.readings; some path in paths]

readings_ok(_) if count(readings) == 0

readings_ok(rule) if {
	count(readings) > 0
	satisfied := [path | some path in readings; path_ok(rule, path)]
	count(satisfied) == count(readings)
}

upgrade_ok(_) if object.get(input, "upgrade", "") == ""

upgrade_ok(rule) if rule.upgrade[input.upgrade]

# The server may execute either method of a request with an override. One rule must allow both, so that the request
# cannot combine the credential of one rule with the method of another.
method_ok(rule) if {
	rule.methods[input.method]
	rule.methods[object.get(input, "method_override", input.method)]
}

method_ok(rule) if {
	rule.methods["*"]
	override_ok(rule)
}

override_ok(_) if object.get(input, "method_override", "") != "(invalid)"

# A rule that restricts no method ignores an invalid override.
override_ok(rule) if {
	input.method_override == "(invalid)"
	allows_any_method(rule)
	lenient(rule)
}

allows_any_method(rule) if rule.l4 == true

allows_any_method(rule) if rule.methods["*"]

path_ok(rule, path) if rule.exact[path]

path_ok(rule, path) if {
	some prefix in rule.prefix
	startswith(path, prefix)
}

path_ok(rule, path) if {
	patterns := rule.segs
	path_segments := segments_of(path)
	some pattern in patterns
	count(path_segments) == count(pattern)
	segments_ok(pattern, path_segments)
}

path_ok(rule, path) if {
	patterns := rule.segs_prefix
	path_segments := segments_of(path)
	some pattern in patterns
	count(path_segments) > count(pattern)
	segments_ok(pattern, path_segments)
}

# The request path is split at most once, and only if a rule has a pattern.
segments_of(path) := segments if {
	path == input.path
} else := split_path(path)

segments := split_path(input.path)

split_path(path) := split(trim_prefix(path, "/"), "/") if startswith(path, "/")

# The request target `*` has no segments, so it matches only a rule that lists it exactly.
split_path("*") := []

# Avoids `every`: the regorus 0.14.1 VM treats a function that fails inside it as a success, unlike
# the interpreter.
segments_ok(pattern, path_segments) if {
	# Redundant fast path that rejects most patterns without a function call per segment.
	count([i | some i, expected in pattern; expected != "*"; expected != path_segments[i]]) == 0
	satisfied := [i | some i, expected in pattern; segment_ok(expected, path_segments[i])]
	count(satisfied) == count(pattern)
}

segment_ok(expected, actual) if expected == actual

# '*' never matches path parameters, because servers disagree on whether they are part of the
# segment.
segment_ok("*", actual) if {
	actual != ""
	contains(actual, ";") == false
	contains(actual, "%3B") == false
}

# ---- Decision: the lowest rank wins, and ranks are unique within a tenant

usable := {rule.rank: rule | some rule in candidates}

opaque := {rule.rank: rule | some rule in candidates; rule.l4 == true; filters_ok(rule)}

# Not used by `decision`. Query it with OPA to list every rule that matches a request's head.
matched := {rule.rank: rule | some rule in usable; l7_ok(rule)}

# Everything that a request's decision needs from the data. The supervisor caches it for requests
# without a token, so it must not depend on the method, path or upgrade.
pair := {
	"mode": mode,
	"candidates": candidates,
	"usable": ranked,
	"auditing": auditing,
	"reads_content": count(content_rules) > 0,
}

# A rule with a credential never allows a request that it does not match.
auditing := [rule |
	some rule in ranked
	rule.audit == true
	object.get(rule, "credential", "") == ""
	object.get(rule, "l4", false) == false
]

content_rules := [rule | some rule in usable; some key in ["mcp", "refuses"]; rule[key]]

ranked := [usable[rank] | some rank in sort(object.keys(usable))]

decision := apply_mode({"mode": mode, "usable": []}, connection_decision) if input.phase in {"connect", "opaque"}

decision := apply_mode(pair, decide_request(pair, pair.usable)) if input.phase == "request"

connection_decision := {"allow": true, "audit": false, "rule_id": "", "credential": "", "reason": "connect"} if {
	input.phase == "connect"
	count(usable) > 0
} else := granted(opaque[min(object.keys(opaque))]) if {
	input.phase == "opaque"
	count(opaque) > 0
} else := denied("needs_opaque_grant") if {
	input.phase == "opaque"
	count(candidates) > 0
} else := denied("no_grant")

# The supervisor's entry point for a request whose `pair` it has already evaluated. It trusts
# `input.pair`, which `decision` never reads.
pair_decision := apply_mode(input.pair, decide_request(input.pair, input.pair.usable))

# `shortlist` has every usable rule that can match the request, in the order of their ranks.
decide_request(rules, shortlist) := granted(matching[0]) if {
	# Redundant fast path for the many pairs without filters and tools.
	rules.reads_content == false
	matching := [rule | some rule in shortlist; l7_ok(rule)]
	count(matching) > 0
} else := decide_match(matching[0]) if {
	rules.reads_content
	matching := [rule | some rule in shortlist; l7_ok(rule); content_ok(rule)]
	count(matching) > 0
} else := denied("no_grant") if {
	count(rules.candidates) == 0
} else := would_deny(accepting[0]) if {
	# A rule in audit mode allows the other requests of its pair. Its own filters and path options still apply.
	object.get(input, "upgrade", "") == ""
	accepting := [rule | some rule in rules.auditing; filters_ok(rule); options_ok(rule); override_ok(rule)]
	count(accepting) > 0
} else := denied("malformed") if {
	input.method_override == "(invalid)"
	count([rule | some rule in rules.candidates; override_ok(rule)]) == 0
} else := denied(mismatch_reason(rules)) if {
	accepts_ambiguities(rules)
} else := denied(reasons[options[0]]) if {
	# The reason is an option that no candidate enables, or else the first required option.
	missing := [option |
		some option in required_options
		count([rule | some rule in rules.candidates; has_option(rule, option)]) == 0
	]
	options := array.concat(missing, required_options)
}

# The supervisor reads the message of a request that a tool rule may win, and asks again.
decide_match(rule) := denied("needs_mcp_message") if {
	rule.mcp
	object.get(input, "mcp_method", "") == ""
} else := granted(rule)

mismatch_reason(rules) := refused[0] if {
	carried := input.carries
	refused := [content | some content in carried; some rule in rules.usable; rule.refuses[content]]
	count(refused) > 0
} else := "mcp_mismatch" if {
	object.get(input, "mcp_method", "") != ""
} else := "l7_mismatch"

accepts_ambiguities(_) if count(required_options) == 0

accepts_ambiguities(rules) if {
	some rule in rules.candidates
	options_ok(rule)
}

accepts_override(_) if object.get(input, "method_override", "") != "(invalid)"

accepts_override(rules) if {
	input.method_override == "(invalid)"
	some rule in rules.candidates
	override_ok(rule)
}

reasons := {
	"any_path": "bad_path",
	"literal_paths": "bad_path",
	"encoded_slash": "escaped_slash",
	"encoded_percent": "escaped_percent",
	"empty_segments": "empty_segment",
}

granted(rule) := {
	"allow": true,
	"audit": false,
	"rule_id": rule.id,
	"credential": object.get(rule, "credential", ""),
	"reason": "rule",
}

would_deny(rule) := {"allow": true, "audit": true, "rule_id": rule.id, "credential": "", "reason": "would_deny"}

denied(reason) := {"allow": false, "audit": false, "rule_id": "", "credential": "", "reason": reason}

# ---- Content: the filters and the MCP tools of a rule that matches a request's head

content_ok(rule) if {
	object.get(rule, "mcp", "") == ""
	filters_ok(rule)
}

content_ok(rule) if {
	mcp := rule.mcp
	object.get(input, "method_override", "") == ""
	message_ok(mcp)
	filters_ok(rule)
}

filters_ok(rule) if {
	carried := object.get(input, "carries", [])
	passed := [content | some content in carried; object.get(object.get(rule, "refuses", {}), content, false) == false]
	count(passed) == count(carried)
}

# `decide_match` grants nothing until the message is known.
message_ok(_) if object.get(input, "mcp_method", "") == ""

message_ok(mcp) if {
	input.mcp_method == "tools/call"
	tool := input.mcp_tool
	some name in [tool, "*"]
	mcp.tools[name]
}

message_ok(mcp) if mcp.methods[input.mcp_method]

message_ok(_) if startswith(input.mcp_method, "notifications/")

message_ok(_) if {
	input.mcp_method in {
		"(empty)", "(response)", "initialize", "logging/setLevel", "ping", "prompts/list", "resources/list",
		"resources/templates/list", "server/discover", "subscriptions/listen", "tools/list",
	}
}

# ---- Path index: finds the few rules of a pair that can match a path

# `decision` does not use the index, which costs about as much to build as one request costs without
# it. The supervisor caches it with the pair. It only rules out, and `l7_ok` decides the rest.

# The supervisor's entry point for a request whose `pair` and `path_index` it has already evaluated.
indexed_decision := apply_mode(input.pair, decide_request(input.pair, shortlist)) if {
	parts := split(input.path, "/")
	positions := {position |
		some depth in input.index.depths
		depth <= count(parts)
		some position in input.index.positions[concat("/", array.slice(parts, 0, depth))]
	}
	shortlist := [input.pair.usable[position] | some position in sort(positions)]
}

# `positions` maps the leading segments of a path to indices into `input.pair.usable`, and `depths`
# has the numbers of segments in its keys.
path_index := {"depths": depths, "positions": positions} if {
	entries := sort({[concat("/", parts), position, count(parts)] |
		some position, rule in input.pair.usable
		some prefix in literal_prefixes(rule)
		parts := whole_segments(prefix)
	})
	depths := {entry[2] | some entry in entries}
	positions := group_by_key(entries)
}

# If the rule matches a path, then that path with a slash appended starts with one of these.
literal_prefixes(rule) := [""] if {
	rule.l4 == true
} else := array.concat(array.concat(object.get(rule, "prefix", []), exact), wildcard) if {
	exact := [concat("", [path, "/"]) | some path, _ in rule.exact]
	patterns := array.concat(object.get(rule, "segs", []), object.get(rule, "segs_prefix", []))
	wildcard := [before_wildcard(pattern) | some pattern in patterns]
}

before_wildcard(pattern) := concat("", ["/", concat("/", array.slice(pattern, 0, first)), "/"]) if {
	wildcards := [i | some i, segment in pattern; segment == "*"]
	first := wildcards[0]
	first > 0
} else := ""

# Long prefixes are cut, which limits the size of the index.
whole_segments(prefix) := array.slice(parts, 0, count(parts) - 1) if {
	parts := split(substring(prefix, 0, 128), "/")
}

# Maps each key to its values, given sorted `[key, value, ...]` entries. A nested comprehension
# would take quadratic time.
group_by_key(entries) := groups if {
	values := [entry[1] | some entry in entries]
	changes := [i | some i, entry in entries; i > 0; entry[0] != entries[i - 1][0]]
	starts := array.concat([0], changes)
	ends := array.concat(changes, [count(entries)])
	groups := {entries[start][0]: array.slice(values, start, ends[i]) | some i, start in starts}
}
