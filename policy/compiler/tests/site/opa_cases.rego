# Each built-in, the cases where regorus differs from OPA, and their neighbors. Any message but "done" is an
# unexpected result.
package nova.site

# An array is undefined if one of its items is.
deny contains "done" if results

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
	not flag in [true]
	every name in names { not startswith(name, value) }
}

deny contains case if {
	some case in results
	case[0] != case[1]
}

# Calls of the built-ins, each with its result.
results := [
	[array.concat([1], [2, 1]), [1, 2, 1]],
	[array.concat([], []), []],
	[array.slice([1, 2, 3], 1, 2), [2]],
	[array.slice([1, 2, 3], -1, 9), [1, 2, 3]],
	[array.slice([1, 2, 3], 2, 1), []],
	[concat("/", ["b", "", "a"]), "b//a"],
	[concat("/", {"b", "a"}), "a/b"],
	[concat("/", []), ""],
	[contains("/é/a", "é/"), true],
	[contains("/a", "A"), false],
	[contains("", ""), true],
	[count("héllo"), 5],
	[count([1, 1]), 2],
	[count({"a": 1}), 1],
	[count(set()), 0],
	[endswith("a.test", ".test"), true],
	[endswith("test", ".test"), false],
	[endswith("a", ""), true],
	[format_int(443, 10), "443"],
	[format_int(511 / 2, 16), "ff"],
	[format_int(-3, 2), "-11"],
	[lower("/ADMIN/É"), "/admin/é"],
	[lower("\u212a"), "k"],
	[max([1, 10, 9]), 10],
	[max({"10", "9"}), "9"],
	[min({3, 1}), 1],
	[min(["a", 1]), 1],
	[net.cidr_contains("10.0.0.0/8", "10.1.2.3"), true],
	[net.cidr_contains("10.0.0.0/8", "11.0.0.0"), false],
	[net.cidr_contains("10.0.0.1/8", "10.1.0.0/16"), true],
	[net.cidr_contains("10.0.0.0/16", "10.0.0.0/8"), false],
	[net.cidr_contains("2606:4700::/32", "2606:4700::1"), true],
	[net.cidr_contains("::/0", "10.1.2.3"), false],
	[net.cidr_contains("0.0.0.0/0", "2606::1"), false],
	[net.cidr_is_valid("10.0.0.1/32"), true],
	[net.cidr_is_valid("fd00::1/32"), true],
	[net.cidr_is_valid("10.0.0.1"), false],
	[net.cidr_is_valid("10.0.0.1/33"), false],
	[net.cidr_is_valid("example.com/32"), false],
	[object.get({"a": false}, "a", true), false],
	[object.get({"a": null}, ["a"], 1), null],
	[object.get({"a": [5]}, ["a", 0], 0), 5],
	[object.get({"a": 1}, [], 0), {"a": 1}],
	[object.get({"jwt": {}}, ["jwt", "claims", "a"], []), []],
	[object.keys({"b": 1, "a": 2}), {"a", "b"}],
	[object.keys({}), set()],
	[regex.match(`^/\w+/\w+/\w+/[\w.-]+$`, "/a/b/c/d-1.e"), true],
	[regex.match(`^\W\D\S$`, "é٣\u00a0"), true],
	[regex.match(`[^\d\s]`, "1 2"), false],
	[regex.match(`admin\b`, "adminé"), true],
	[regex.match(`a\Bb`, "ab"), true],
	[regex.match(`\\w`, `\w`), true],
	[regex.match(`^a$`, "a\n"), false],
	[regex.match(`^a.*b`, "a\nb"), false],
	[regex.match(`(?is)^A.+?(?:b|c)$`, "a\nb"), true],
	[regex.match(`^(/.*)?/admin$`, "/admin"), true],
	[regex.match(`^xn--(?P<name>[a-z._~-]{1,3})&&$`, "xn--a~&&"), true],
	[regex.match(`^[[:alpha:]\[][^]*+]\x{e9}é\{$`, "[aéé{"), true],
	[replace("a//b//", "//", "/"), "a/b/"],
	[replace("aaa", "aa", "b"), "ba"],
	[replace("ab", "", "-"), "-a-b-"],
	[sort(["b", "é", "B", 10, 9, null]), [null, 9, 10, "B", "b", "é"]],
	[sort({[2], [1, 3]}), [[1, 3], [2]]],
	[split("/a//b/", "/"), ["", "a", "", "b", ""]],
	[split("", "/"), [""]],
	[split("aé", ""), ["a", "é"]],
	[sprintf("%s:%d is 100%%", ["é", 443]), "é:443 is 100%"],
	[sprintf("%v %v %v", ["a", 1, {"a": ["b", true]}]), `a 1 {"a": ["b", true]}`],
	[startswith("/admin", "/a"), true],
	[startswith("/a", "/admin"), false],
	[startswith("", ""), true],
	[substring("héllo", 1, 2), "él"],
	[substring("abc", 1, -1), "bc"],
	[substring("abc", 5, 1), ""],
	[trim("/.a/b./", "./"), "a/b"],
	[trim(" a", ""), " a"],
	[trim_prefix("//a", "/"), "/a"],
	[trim_prefix("a", "b"), "a"],
	[trim_suffix("a..", "."), "a."],
	[trim_suffix("a.", ".."), "a."],
]
