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

# The local workload, as "tenant/name". Its rules are stored under that key and under the IDs of its
# groups, and all of them belong to its own tenant.
local := input.source if input.direction == "egress"

local := input.target if input.direction == "ingress"

subjects := array.concat([local], object.get(data.nova.workloads[local], "groups", []))

tenant := data.nova.workloads[local].tenant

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

# Rules for addresses and tokens apply only to clients without a certificate. A port can become mtls
# before the bundle changes, and they would then admit any valid certificate.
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

# ---- Request matching

l7_ok(rule) if {
	method_ok(rule)
	path_ok(rule, input.path)
	extras_ok(rule)
}

l7_ok(rule) if {
	rule.l4 == true
	options_ok(rule)
}

# Redundant fast path: most requests are unambiguous and not upgrades.
extras_ok(_) if {
	object.get(input, "upgrade", "") == ""
	object.get(input, "readings", "") == ""
	contains(input.path, "%2F") == false
}

extras_ok(rule) if {
	upgrade_ok(rule)
	options_ok(rule)
	readings_ok(rule)
}

# The rule options required by this path's ambiguities: an encoded slash, which is always "%2F" in a
# canonical path, and each kind of alternative interpretation in `input.readings`. A rule matches
# only if it enables all of them.
required_options := array.concat(
	array.concat(
		["literal_paths" | input.readings.literal_paths],
		["encoded_slash" | path := input.path; contains(path, "%2F")],
	),
	[option | some option in ["encoded_percent", "empty_segments"]; input.readings[option]],
)

options_ok(_) if count(required_options) == 0

options_ok(rule) if {
	count(required_options) > 0
	satisfied := [option | some option in required_options; rule[option] == true]
	count(satisfied) == count(required_options)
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

method_ok(rule) if rule.methods["*"]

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

# A rule that needs a feature this supervisor lacks grants nothing, but remains a candidate.
supported(rule) if count(object.get(rule, "needs", [])) == 0

supported(rule) if {
	satisfied := {need | some need in rule.needs; need in input.can}
	count(satisfied) == count(rule.needs)
}

usable := {rule.rank: rule | some rule in candidates; supported(rule)}

opaque := {rule.rank: rule | some rule in candidates; rule.l4 == true; supported(rule)}

# Not used by `decision`. Query it with OPA to list every rule that matches a request.
matched := {rule.rank: rule | some rule in usable; l7_ok(rule)}

# Everything that a request's decision needs from the data. The supervisor caches it for requests
# without a token, so it must not depend on the method, path or upgrade.
pair := {"candidates": candidates, "usable": [usable[rank] | some rank in sort(object.keys(usable))]}

decision := {"allow": true, "audit": false, "rule_id": "", "credential": "", "reason": "connect"} if {
	input.phase == "connect"
	count(usable) > 0
}

decision := granted(opaque[min(object.keys(opaque))]) if {
	input.phase == "opaque"
	count(opaque) > 0
}

decision := denied("needs_opaque_grant") if {
	input.phase == "opaque"
	count(opaque) == 0
	count(candidates) > 0
}

decision := decide_request(pair, pair.usable) if input.phase == "request"

# The supervisor's entry point for a request whose `pair` it has already evaluated. It trusts
# `input.pair`, which `decision` never reads.
pair_decision := decide_request(input.pair, input.pair.usable)

# `shortlist` has every usable rule that can match the request, in the order of their ranks.
decide_request(rules, shortlist) := granted(matching[0]) if {
	matching := [rule | some rule in shortlist; l7_ok(rule)]
	count(matching) > 0
} else := denied("no_grant") if {
	count(rules.candidates) == 0
} else := would_deny(rules.usable[0]) if {
	# Redundant fast path, so that a denial does not visit every rule.
	rules.usable[0].audit == true

	# Audit mode allows an unmatched request only if every candidate is a usable audit rule without a
	# credential, the request is not an upgrade, and some candidate accepts the path's ambiguities.
	audited := [rule | some rule in rules.usable; rule.audit == true; object.get(rule, "credential", "") == ""]
	count(audited) == count(rules.candidates)
	object.get(input, "upgrade", "") == ""
	accepts_ambiguities(rules)
} else := denied("l7_mismatch") if {
	accepts_ambiguities(rules)
} else := denied(reasons[options[0]]) if {
	# The reason is an option that no candidate enables, or else the first required option.
	missing := [option |
		some option in required_options
		count([rule | some rule in rules.candidates; rule[option] == true]) == 0
	]
	options := array.concat(missing, required_options)
}

accepts_ambiguities(_) if count(required_options) == 0

accepts_ambiguities(rules) if {
	some rule in rules.candidates
	options_ok(rule)
}

reasons := {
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

# ---- Path index: finds the few rules of a pair that can match a path

# `decision` does not use the index, which costs about as much to build as one request costs without
# it. The supervisor caches it with the pair. It only rules out, and `l7_ok` decides the rest.

# The supervisor's entry point for a request whose `pair` and `path_index` it has already evaluated.
indexed_decision := decide_request(input.pair, shortlist) if {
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
