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
	result := data.nova.authz.decision with input as call
} else := null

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
