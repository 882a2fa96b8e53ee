# Cases where regorus differs from OPA, and their neighbors. Any message but "done" is an unexpected result.
package nova.site

deny contains "done"

absent := input.peer

names := {"a"}

is_a(value) if value == "a"

deny contains "call" if not startswith(input.peer, "a")

deny contains "function" if not is_a(input.jwt.subject)

deny contains "rule" if not is_a(absent)

deny contains "member" if not input.peer in names

deny contains "key" if not names[input.peer]

deny contains "unequal" if not input.peer != "é"

deny contains "nested call" if not lower(input.peer) == `a`

deny contains "array" if not [input.peer] == ["a"]

deny contains "indexed call" if not split(input.peer, "/")[0] == "a"

deny contains "sum" if not (count(input.peer) + 1) > 2 # A comment.

deny contains "comprehension" if not count([1 | not is_a(input.peer)]) == 0

deny contains "every" if every name in input.peer_dns { name == "a" }

deny contains "defined" if not all_hold

all_hold if {
	not input.peer
	not input.peer == "a"
	not absent == "a"

	some value in ["b"]
	not is_a(value)
	not value in names
	not names[value]
	not lower(value) == ""

	flag := false
	not is_string(flag)
	every name in names { not startswith(name, value) }
}

deny contains case if {
	some case in patterns
	regex.match(case[0], case[1]) != case[2]
}

deny contains "replace" if regex.replace("aé1", `\w`, "") != "é"

patterns := [
	[`^/\w+/\w+/\w+/[\w.-]+$`, "/a/b/c/d-1.e", true],
	[`^\W\D\S$`, "é٣\u00a0", true],
	[`[^\d\s]`, "1 2", false],
	[`admin\b`, "adminé", true],
	[`a\Bb`, "ab", true],
	[`\\w`, `\w`, true],
]

deny contains case if {
	some case in globs
	glob.match(case[0], case[1], case[2]) != case[3]
}

globs := [
	["/a**", ["/"], "/a/b/c", true],
	["/a*", ["/"], "/ab", true],
	["/a*", ["/"], "/a/b", false],
	["/a/**", [], "/a/b.c/d", true],
	["/a/**", ["/"], "/b/a/c", false],
	["/a/**", ["/"], "/a/b\nc", true],
	["*.test", [], "a.b.test", false],
	["*.test", null, "a.b.test", true],
	["a.test", [], "a-test", false],
	["a[.]test", [], "a.test", true],
	["a:*", ["/", ":"], "a:b:c", false],
	["/a{,/**}", ["/"], "/a", true],
	["/{a,b{c,d}}", ["/"], "/bd", true],
	["a,b", [], "a", false],
	["?at", [], "cat", true],
	["?at", [], ".at", false],
	["[a-c]at", [], "bat", true],
	["[!a-c]at", [], "bat", false],
	["[^a]at", [], "bat", false],
	[`a\*`, [], "a*", true],
	[`a\*`, [], "ab", false],
]
