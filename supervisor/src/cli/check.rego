# Decides each exported call again, and compares the result with its audit record.
package audit

import rego.v1

report := {
	"agreed": count(input.decisions) - count(disagreements),
	"disagreements": disagreements,
}

disagreements := [object.union(call, {"opa": result}) |
	some call in input.decisions
	result := decide(call.input)
	not agrees(call.recorded, result)
]

decide(call) := result if {
	decision := data.nova.authz.decision with input as call
	result := narrow(call, decision)
} else := null

# Site modules apply last, to each interpretation of an allowed call.
narrow(call, decision) := {"allow": false, "audit": false, "rule_id": "", "credential": "", "reason": "site_denied"} if {
	decision.allow
	some phase in phases(call)
	some request in ({{}} | requests(phase))
	seen := object.union_n([phase, workload(call), callee(call, decision), request])
	count(data.nova.site.deny) > 0 with input as seen
} else := decision

phases(call) := {call, object.union(pair, {"phase": "connect"})} if {
	call.direction == "egress"
	pair := object.filter(call, ["direction", "source", "dest_host", "dest_port", "protocol", "icmp"])
} else := {call}

requests(call) := {{"method": upper(method), "path": path} |
	some method in {call.method, object.get(call, "method_override", call.method)}
	some path in paths(call)
}

paths(call) := {path |
	some reading in (({call.path} | {other | other := call.readings[_][_]}) | resolved(call))
	some path in server_readings(reading)
} | unresolved(call)

server_readings(path) := {path, decode(path), simplify(path), simplify(decode(path)), decode(simplify(path))}

# The further readings of a path that only `literal_paths` allows, before and after removing dot segments.
unresolved(call) := {path |
	call.readings.literal_paths
	some start in {call.path, decode(call.path)}
	some reading in server_readings(start)
	some path in {reading, replace(reading, `\`, "/")}
}

resolved(call) := {resolve(path) | some path in unresolved(call)}

# A segment remains unless a later `..` returns to a lower depth.
resolve(path) := concat("/", array.concat(array.concat([""], kept), ending)) if {
	segments := split(trim_prefix(path, "/"), "/")
	steps := [object.get({".": 0, "..": -1}, trim_right(segment, " "), 1) | some segment in segments]
	depths := [sum(array.slice(steps, 0, i + 1)) | some i, _ in steps]
	kept := [segment |
		some i, segment in segments
		steps[i] == 1
		min(array.slice(depths, i, count(depths))) == depths[i]
	]
	ending := ["" | steps[count(steps) - 1] < 1]
}

decode(path) := urlquery.decode(replace(path, "+", "%2B")) if {
	regex.match("^([^%]|%[0-9A-Fa-f]{2})*$", path)
} else := path

simplify(path) := regex.replace(regex.replace(path, ";[^/]*", ""), "/+", "/")

workload(call) := {key: split(call[key], "@")[0] | some key in ["source", "target"]}

callee(call, decision) := {"dest_host": hosts[0]} if {
	subjects := data.nova.authz.subjects with input as call
	hosts := [target.host |
		some subject in subjects
		some rule, targets in data.nova.targets[subject]
		decision.rule_id in {"", rule}
		some target in targets
		call.dest_host in target.aliases
	]
	count(hosts) > 0
} else := {"dest_host": concat(".", [call.dest_host, split(call.source, "/")[0], "nova"])} if {
	regex.match("^[^.:]+$", call.dest_host)
} else := {}

agrees(record, result) if {
	result.reason == object.get(record, "policy_reason", record.reason)
	result.rule_id == object.get(record, "rule", "")
	explains_verdict(record, result)
}

explains_verdict(record, result) if {
	result.allow == true
	record.verdict == {false: "allow", true: "would_deny"}[result.audit]
	result.credential == object.get(record, "credential", "")
}

explains_verdict(record, result) if {
	result.allow == false
	record.verdict == "deny"
}

# The policy allowed the call, and then the supervisor denied it for another reason.
explains_verdict(record, result) if {
	result.allow == true
	record.verdict == "deny"
	record.reason != result.reason
}

# The policy allowed the call, and then it failed. Its credential may already have been sent.
explains_verdict(record, result) if {
	result.allow == true
	record.verdict == "error"
	record.reason != result.reason
	object.get(record, "credential", result.credential) == result.credential
}
