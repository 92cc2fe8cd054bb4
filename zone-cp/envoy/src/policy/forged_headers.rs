//! Removes identity headers from a request before a filter sets them for the application. Otherwise
//! a caller could forge them.

use std::collections::BTreeSet;

use envoy_types::{
    pb::{
        envoy::{
            config::common::mutation_rules::v3::{HeaderMutation, header_mutation::Action},
            extensions::filters::http::header_mutation::v3::{HeaderMutation as HeaderFilter, Mutations},
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use ursa_zone_xds::message;

use crate::plan::FilterExtension;

/// Returns the filter that removes these headers in every spelling, or `None` if there are none.
pub(crate) fn remove<'a>(names: impl Iterator<Item = &'a str>) -> Option<FilterExtension> {
    let names: BTreeSet<String> = names.flat_map(|name| spellings(&name.to_ascii_lowercase())).collect();
    (!names.is_empty()).then(|| FilterExtension::new("envoy.filters.http.header_mutation", names, without))
}

/// Returns the spellings that an application may treat as the header `name`. CGI, WSGI and PHP do
/// not distinguish `x-user` from `x_user`.
fn spellings(name: &str) -> Vec<String> {
    let mut signs = 0;
    name.chars().fold(vec![String::new()], |known, c| {
        let is_sign = matches!(c, '-' | '_');
        signs += usize::from(is_sign);
        // Each `-` or `_` doubles the number of spellings, so vary only the first four. No real header name has more.
        let ways = if is_sign && signs <= 4 { vec!['-', '_'] } else { vec![c] };
        let with = |way: &char| known.iter().map(|name| format!("{name}{way}")).collect::<Vec<_>>();
        ways.iter().flat_map(with).collect()
    })
}

fn without(headers: &BTreeSet<String>) -> Any {
    let remove = |header: &String| {
        message!(HeaderMutation {
            action: Some(Action::Remove(header.clone())),
        })
    };
    pack_any(message!(HeaderFilter {
        mutations: Some(message!(Mutations {
            request_mutations: headers.iter().map(remove).collect(),
            // Some servers merge a request's trailers into its headers.
            request_trailers_mutations: headers.iter().map(remove).collect(),
        })),
    }))
}

#[cfg(test)]
mod tests {
    use super::spellings;

    #[test]
    fn header_is_removed_in_all_dash_and_underscore_spellings() {
        for name in ["x-user", "x_user"] {
            assert_eq!(spellings(name), ["x-user", "x_user"]);
        }
        let many = spellings("a_b_c_d_e_f");
        assert!(many.len() == 16 && many.contains(&"a_b_c_d_e_f".to_owned()));
    }
}
