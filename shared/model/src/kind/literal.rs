//! Finds patterns in the paths and header names of guards: permissions, MeshJWT and external authorization. A proxy compares these values as plain
//! text, so a pattern matches no request and protects nothing.
//! Invariant: only new writes are refused ([`ResourceSpec::validate_new`](super::ResourceSpec::validate_new)). A stored policy with a pattern still applies.

use super::mesh_http_route::{HttpRouteMatch, PathMatchType};
use crate::validate::FieldViolations;

/// The patterns in one spec. Field paths are relative to the spec.
#[derive(Default)]
pub(crate) struct Patterns {
    /// Values that are mistakes. A new write with one is refused.
    pub(crate) refused: FieldViolations,
    /// Values that look like a pattern, but may be meant literally.
    pub(crate) warnings: Vec<String>,
}

impl Patterns {
    /// Checks a header name.
    pub(crate) fn header(&mut self, at: String, name: &str) {
        if name.contains('*') {
            self.refused.add(at, "has no wildcards: write the full name of each header");
        }
    }

    /// Checks a path that is compared as plain text. `prefix` is the name of the match type for a path and all paths below it.
    pub(crate) fn path(&mut self, at: String, path: &str, prefix: &str) {
        if let Some(invisible) = path.chars().find(|c| is_invisible(*c)).or(path.ends_with(' ').then_some(' ')) {
            let code = u32::from(invisible);
            self.refused
                .add(at, format!("has the invisible character U+{code:04X}: type the path again"));
        } else if path.contains(['*', '{']) {
            self.refused
                .add(at, format!("has no wildcards: write type {prefix} for all paths below one"));
        } else if let Some((form, advice)) = resembles(path) {
            self.warnings
                .push(format!("{at} looks like {form}, but {path:?} is compared as plain text: {advice}"));
        }
    }

    /// Checks the path and the header names of a request match.
    pub(crate) fn request(&mut self, at: &str, request: &HttpRouteMatch) {
        if let Some(path) = request.path.as_ref().filter(|path| path.kind != PathMatchType::RegularExpression) {
            self.path(format!("{at}.path.value"), &path.value, "PathPrefix");
        }
        for (i, header) in request.headers.iter().flatten().enumerate() {
            self.header(format!("{at}.headers[{i}].name"), &header.name);
        }
    }
}

/// Returns the kind of pattern that a path resembles, and what to write instead. `/v1/a:cancel`, `/$metadata` and `/Items(1)` are ordinary paths.
fn resembles(path: &str) -> Option<(&'static str, &'static str)> {
    let has = |parts: &[&str]| parts.iter().any(|part| path.contains(part));
    if has(&[", ", ",/", " /"]) {
        Some(("a list", "write one entry for each path"))
    } else if has(&["/:", "/<"]) {
        Some(("a path with a placeholder", "match the prefix before the placeholder"))
    } else if path.ends_with('$') || has(&["^", "|", "[", ".+", "\\"]) {
        Some(("a regular expression", "write the path itself, with one entry for each path"))
    } else if has(&["?", "#"]) {
        Some(("a URL with a query or a fragment", "write the path alone"))
    } else {
        None
    }
}

/// Whether a character shows as nothing, or looks like an ordinary space. The ranges are Unicode's property `Default_Ignorable_Code_Point`.
/// Source: <https://www.unicode.org/Public/UCD/latest/ucd/DerivedCoreProperties.txt>.
fn is_invisible(c: char) -> bool {
    let is_ignorable = matches!(
        u32::from(c),
        0xAD | 0x34F
            | 0x61C
            | 0x115F..=0x1160
            | 0x17B4..=0x17B5
            | 0x180B..=0x180F
            | 0x200B..=0x200F
            | 0x202A..=0x202E
            | 0x2060..=0x206F
            | 0x3164
            | 0xFE00..=0xFE0F
            | 0xFEFF
            | 0xFFA0
            | 0xFFF0..=0xFFF8
            | 0x1BCA0..=0x1BCA3
            | 0x1D173..=0x1D17A
            | 0xE0000..=0xE0FFF
    );
    is_ignorable || c.is_control() || (c.is_whitespace() && c != ' ')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn auth(field: &str, header: &str) -> Value {
        json!({"backendRef": {"kind": "MeshService", "labels": {"app": "opa"}}, "protocol": "HTTP", field: [header]})
    }

    fn rules(conf: Value) -> Value {
        json!({"rules": [{"default": conf}]})
    }

    fn jwt(provider_field: &str, value: Value) -> Value {
        rules(
            json!({"providers": [{"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}, provider_field: value}]}),
        )
    }

    fn route(request: &Value, auth: Option<Value>) -> Value {
        let filters = Vec::from_iter(auth.map(|auth| json!({"type": "ExternalAuth", "externalAuth": auth})));
        let target = json!({"kind": "MeshGateway", "labels": {"kuma.io/display-name": "edge"}});
        json!({"to": [{"targetRef": target, "rules": [{"matches": [request], "default": {"filters": filters}}]}]})
    }

    /// Every place where a guard takes a path. The first one is a permission.
    fn with_path(path: &str) -> [(Kind, Value, &'static str); 3] {
        let request = json!({"path": {"type": "Exact", "value": path}});
        [
            (
                Kind::MeshTrafficPermission,
                rules(json!({"deny": [request]})),
                "rules[0].default.deny[0].path.value",
            ),
            (
                Kind::MeshJWT,
                rules(json!({"requirements": [{"matches": [request]}]})),
                "rules[0].default.requirements[0].matches[0].path.value",
            ),
            (
                Kind::MeshHTTPRoute,
                route(&request, Some(auth("requestHeaders", "a"))),
                "to[0].rules[0].matches[0].path.value",
            ),
        ]
    }

    /// Asserts that a new write is refused for `field`, and that the same spec stays in use if it is stored already.
    #[track_caller]
    fn assert_refused_if_new((kind, spec, field): (Kind, Value, &str), reason: &str) {
        let written = kind.written(&spec).unwrap();
        let found = &written.harmful.0;
        assert!(
            matches!(&found[..], [one] if one.field == field && one.reason.contains(reason)),
            "{spec}: {found:?}"
        );
        assert_eq!((kind.descriptor().canonical)(spec), Ok(written.spec));
    }

    #[test]
    fn wildcard_in_a_header_name_is_refused_if_new() {
        let name = "x-auth-*";
        let request = json!({"headers": [{"type": "Present", "name": name}]});
        for case in [
            (
                Kind::MeshTrafficPermission,
                rules(json!({"externalAuth": auth("responseHeaders", name)})),
                "rules[0].default.externalAuth.responseHeaders[0]",
            ),
            (
                Kind::MeshTrafficPermission,
                rules(json!({"externalAuth": auth("requestHeaders", name)})),
                "rules[0].default.externalAuth.requestHeaders[0]",
            ),
            (
                Kind::MeshHTTPRoute,
                route(&json!({"method": "GET"}), Some(auth("responseHeaders", name))),
                "to[0].rules[0].default.filters[0].externalAuth.responseHeaders[0]",
            ),
            (
                Kind::MeshHTTPRoute,
                route(&request, Some(auth("requestHeaders", "*"))),
                "to[0].rules[0].matches[0].headers[0].name",
            ),
            (
                Kind::MeshJWT,
                jwt("claimsToHeaders", json!([{"claim": "sub", "header": "*"}])),
                "rules[0].default.providers[0].claimsToHeaders[0].header",
            ),
            (
                Kind::MeshJWT,
                jwt("from", json!({"headers": [{"name": name}]})),
                "rules[0].default.providers[0].from.headers[0].name",
            ),
            (
                Kind::MeshJWT,
                rules(json!({"requirements": [{"matches": [request]}]})),
                "rules[0].default.requirements[0].matches[0].headers[0].name",
            ),
        ] {
            assert_refused_if_new(case, "has no wildcards");
        }
    }

    #[test]
    fn copying_all_response_headers_is_refused_if_new() {
        let all = auth("responseHeaders", "*");
        for case in [
            (
                Kind::MeshTrafficPermission,
                rules(json!({"externalAuth": all})),
                "rules[0].default.externalAuth.responseHeaders[0]",
            ),
            (
                Kind::MeshHTTPRoute,
                route(&json!({"method": "GET"}), Some(all.clone())),
                "to[0].rules[0].default.filters[0].externalAuth.responseHeaders[0]",
            ),
        ] {
            assert_refused_if_new(case, "forge");
        }
    }

    #[test]
    fn invisible_character_or_a_wildcard_in_a_path_is_refused_if_new() {
        for (path, code) in [
            ("/a\u{200b}", "U+200B"),
            ("/\u{feff}a", "U+FEFF"),
            ("/a\u{a0}b", "U+00A0"),
            ("/a\u{ad}b", "U+00AD"),
        ] {
            with_path(path).into_iter().for_each(|case| assert_refused_if_new(case, code));
        }
        // A permission with one of these paths was never accepted.
        for (path, reason) in [("/admin/*", "PathPrefix"), ("/a/{id}", "PathPrefix"), ("/a ", "U+0020")] {
            with_path(path)
                .into_iter()
                .skip(1)
                .for_each(|case| assert_refused_if_new(case, reason));
        }
    }

    #[test]
    fn path_that_looks_like_a_pattern_gets_a_warning() {
        for (path, form) in [
            ("/a/:id", "a path with a placeholder"),
            ("/a/<id>/b", "a path with a placeholder"),
            ("/b$", "a regular expression"),
            ("/(a|b)", "a regular expression"),
            ("/a/[0-9]+", "a regular expression"),
            ("/c, /d", "a list"),
            ("/c,/d", "a list"),
            ("/c /d", "a list"),
        ] {
            for (kind, spec, field) in with_path(path) {
                let written = kind.written(&spec).unwrap();
                let (warnings, start) = (written.warnings, format!("{field} looks like {form}"));
                assert!(matches!(&warnings[..], [one] if one.starts_with(&start)), "{path}: {warnings:?}");
                assert!(written.harmful.is_empty(), "{path}");
            }
        }
    }

    #[test]
    fn ordinary_paths_real_patterns_and_unguarded_routes_pass() {
        let ordinary = [
            "/",
            "/v1/a:cancel",
            "/$metadata",
            "/Items(1)",
            "/a,b",
            "/caf\u{e9}/a b",
            "/\u{939}\u{93f}\u{902}",
        ];
        let ordinary = ordinary.into_iter().flat_map(with_path).map(|(kind, spec, _)| (kind, spec));
        let regex = json!({"path": {"type": "RegularExpression", "value": "^/a/[0-9]*$"}});
        for (kind, spec) in ordinary.chain([
            (Kind::MeshJWT, rules(json!({"requirements": [{"matches": [regex]}]}))),
            (
                Kind::MeshHTTPRoute,
                route(&json!({"path": {"type": "Exact", "value": "/a/*"}}), None),
            ),
            (
                Kind::MeshTrafficPermission,
                rules(json!({"externalAuth": auth("requestHeaders", "*")})),
            ),
        ]) {
            let written = kind.written(&spec).unwrap();
            assert!(written.harmful.is_empty() && written.warnings.is_empty(), "{written:?}");
        }
    }
}
