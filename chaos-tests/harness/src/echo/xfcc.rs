//! Reads the caller's identity out of `x-forwarded-client-cert`.
//!
//! The identity is the URI of the last element, which the nearest sidecar wrote. Elements are separated by `,` and pairs by `;`,
//! and a value that contains either is quoted. Source: Envoy documentation, "x-forwarded-client-cert".

/// Returns the caller's identity, which is the `URI` value in the last element of an `x-forwarded-client-cert` header.
pub(super) fn caller(header: &str) -> Option<String> {
    let last = split_outside_quotes(header, ',').pop()?;
    split_outside_quotes(last, ';').into_iter().find_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        key.trim()
            .eq_ignore_ascii_case("uri")
            .then(|| value.trim().trim_matches('"').to_owned())
    })
}

fn split_outside_quotes(text: &str, at: char) -> Vec<&str> {
    let (mut quoted, mut escaped) = (false, false);
    text.split(|c: char| {
        let cut = c == at && !quoted;
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = quoted,
            '"' => quoted = !quoted,
            _ => {}
        }
        cut
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::caller;

    #[test]
    fn uri_of_the_last_element_is_the_caller() {
        let by = "By=spiffe://default.west.mesh.local/workload/backend;Hash=ab;URI=spiffe://default.east.mesh.local/workload/frontend";
        assert_eq!(caller(by).as_deref(), Some("spiffe://default.east.mesh.local/workload/frontend"));
        assert_eq!(
            caller(&format!("URI=spiffe://forged,{by}")).as_deref(),
            Some("spiffe://default.east.mesh.local/workload/frontend")
        );
    }

    #[test]
    fn separators_inside_quotes_are_ignored() {
        assert_eq!(
            caller(r#"Subject="O=a,b;URI=x\",URI=y";URI=spiffe://real"#).as_deref(),
            Some("spiffe://real")
        );
    }

    #[test]
    fn header_without_uri_gives_no_caller() {
        assert_eq!(caller(""), None);
        assert_eq!(caller("By=spiffe://a;Hash=1"), None);
    }
}
