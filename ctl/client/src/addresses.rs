//! Parses the addresses of control planes that users give in flags and contexts.
use ursa_runtime::address;

use crate::error::{Error, Result};

/// The default port of the REST API.
const PORT: u16 = 5682;

/// Parses addresses. Accepts URLs, comma-separated lists, and hosts without a port.
pub fn addresses(written: &[String]) -> Result<Vec<String>> {
    let all = written
        .iter()
        .flat_map(|text| text.split(','))
        .map(str::trim)
        .filter(|text| !text.is_empty());
    let parse = |text: &str| {
        let with_port = format!("{}:{PORT}", text.trim_end_matches('/'));
        address::parse(text)
            .or_else(|why| address::parse(&with_port).map_err(|_| why))
            .map_err(|why| Error::usage(format!("the address {text:?} {why}")))
    };
    let all = all.map(parse).collect::<Result<Vec<_>>>()?;
    if all.is_empty() {
        return Err(Error::usage("no control plane address was given"));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<String>> {
        addresses(&[text.to_owned()])
    }

    #[test]
    fn addresses_parse_with_or_without_scheme_and_port() {
        assert_eq!(parsed("https://a:5682/, b:1,,c").unwrap(), ["a:5682", "b:1", "c:5682"]);
        assert_eq!(
            parsed("https://cp.example.com").unwrap(),
            ["https://cp.example.com:5682".trim_start_matches("https://")]
        );
        for wrong in ["", " , ", "http://a:5681", "a b"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
