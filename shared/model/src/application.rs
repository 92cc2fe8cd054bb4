//! Names the application that a Pod belongs to. All releases of one application get the same name, so a permission outlasts a release.
//!
//! If two applications get one name, each has the other's permissions, and `ursactl lock` says so. If two releases get different names, the
//! new one is refused. So the rules drop a part of a name whenever it is likely to name a release.

use crate::{Labels, labels::is_label_value};

/// The label with a Pod's application. The zone sets it on the Dataplane, and takes it from the Pod if that has it.
pub const LABEL: &str = "ursa.io/application";

/// Words that name a release or a kind of controller, wherever they stand.
const RELEASE_WORDS: [&str; 4] = ["blue", "green", "deployment", "rollout"];
/// Words that name a release at the end of a name. Flagger appends `primary`.
const RELEASE_ENDINGS: [&str; 9] = ["primary", "canary", "baseline", "stable", "preview", "active", "next", "new", "old"];
/// The labels that name an application.
const NAME_LABELS: [&str; 3] = ["app.kubernetes.io/name", "app", "name"];
/// Endings of the keys of labels that name a release.
const RELEASE_LABELS: [&str; 10] = [
    "version", "release", "color", "colour", "slot", "track", "variant", "revision", "build", "commit",
];
/// Endings of the keys of labels that name a part of an application, with a job of its own.
const PART_LABELS: [&str; 7] = ["component", "role", "tier", "service", "type", "instance", "process"];
/// The characters of the suffixes that Kubernetes generates. Source: `alphanums` in `k8s.io/apimachinery/pkg/util/rand`.
const GENERATED: &str = "bcdfghjklmnpqrstvwxz2456789";

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns how many words at the end name a release: a version such as `v1-4`, a date, a commit or a generated suffix.
fn release_words(words: &[&str]) -> usize {
    let numbers = words.iter().rev().take_while(|word| is_number(word)).count();
    let is_version = |word: &&str| word.strip_prefix('v').is_some_and(is_number);
    match words {
        _ if words.iter().rev().nth(numbers).is_some_and(is_version) => numbers + 1,
        _ if numbers > 2 => numbers,
        [.., last] => {
            let is_commit = last.len() >= 7 && last.bytes().all(|byte| byte.is_ascii_hexdigit());
            let is_generated = last.len() == 5 && last.chars().all(|letter| GENERATED.contains(letter));
            usize::from(RELEASE_ENDINGS.contains(last) || is_commit || is_generated || (last.len() >= 5 && is_number(last)))
        }
        [] => 0,
    }
}

/// Returns a workload's application as far as its name shows it: `cart` for `cart-blue`, `cart-primary` and `cart-v2`.
pub fn of_name(workload: &str) -> String {
    let dashed = workload.replace('.', "-");
    let all = Vec::from_iter(dashed.split('-'));
    let mut words = Vec::from_iter(all.iter().copied().filter(|word| !RELEASE_WORDS.contains(word)));
    while let count @ 1.. = release_words(&words)
        && count < words.len()
    {
        words.truncate(words.len() - count);
    }
    let name = words.join("-");
    match words.len() < all.len() && !name.is_empty() && is_label_value(&name) {
        true => name,
        false => workload.to_owned(),
    }
}

/// Returns the application of a Pod with these labels and names of containers. `workload` is the name of its controller.
pub fn of_pod(workload: &str, labels: &Labels, containers: &[&str]) -> String {
    if let Some(given) = labels.get(LABEL).filter(|given| !given.is_empty() && is_label_value(given)) {
        return given.clone();
    }
    let has_ending = |key: &str, endings: &[&str]| endings.iter().any(|ending| key.ends_with(ending));
    let is_release_of = |name: &&String| {
        let Some(rest) = workload.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix('-')) else {
            return false;
        };
        let rest = rest.replace('.', "-");
        let keys = Vec::from_iter(
            labels
                .iter()
                .filter(|(_, value)| value.replace('.', "-") == rest)
                .map(|(key, _)| key),
        );
        let is_same_program = containers.contains(&name.as_str()) && !keys.iter().any(|key| has_ending(key, &PART_LABELS));
        rest.split('-').all(is_number) || keys.iter().any(|key| is_same_program || has_ending(key, &RELEASE_LABELS))
    };
    let named = NAME_LABELS.iter().filter_map(|key| labels.get(*key)).find(is_release_of);
    of_name(named.map_or(workload, String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the application of a Pod with the container `container`, and labels such as `app=web slot=a`.
    fn application(workload: &str, container: &str, labels: &str) -> String {
        let pairs = labels.split_whitespace().filter_map(|pair| pair.split_once('='));
        let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        of_pod(workload, &labels, &[container])
    }

    #[test]
    fn releases_share_their_application() {
        let names = "web web-blue green-web web-primary web-green-canary web-v2 web-v1.4.2 web-1-4-2 web-20270109 web-5d9f8a1 web-x2k4q \
            web-deployment rollout-web web-next";
        for name in names.split(' ') {
            assert_eq!(application(name, "app", ""), "web", "{name}");
        }
        for (name, container, labels) in [
            ("web-a", "app", "app=web slot=a"),
            ("web-2", "app", "app.kubernetes.io/name=web"),
            ("web-2027-rc1", "app", "app=web app.kubernetes.io/version=2027.rc1"),
            ("web-black", "web", "app=web example.com/stack=black"),
            ("storefront", "app", "ursa.io/application=web"),
        ] {
            assert_eq!(application(name, container, labels), "web", "{name}");
        }
    }

    #[test]
    fn workloads_with_different_jobs_keep_their_names() {
        for (name, container, labels) in [
            ("service-a", "app", "app=service-a"),
            ("client-2", "app", "app=client-2"),
            ("shop-web", "shop", "app.kubernetes.io/name=shop app.kubernetes.io/component=web"),
            ("shop-cart", "cart", "app=shop part=cart"),
            ("redis-follower", "redis", "app=redis role=follower"),
            ("cart-worker", "cart", "app=cart"),
            ("new-orders", "app", ""),
            ("api.example.com", "app", ""),
            ("green", "app", "ursa.io/application="),
            ("v2", "app", ""),
        ] {
            assert_eq!(application(name, container, labels), name);
        }
    }
}
