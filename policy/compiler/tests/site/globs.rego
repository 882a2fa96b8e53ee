# Denies with the list of cases that have an unexpected result.
package nova.site

deny contains [case | some case in cases; glob.match(case[0], case[1], case[2]) != case[3]]

cases := [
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
