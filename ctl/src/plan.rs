//! Formats a plan as text: for each zone, which proxies would change, and how their Envoy configuration would differ. Does no I/O.
use ursa_state::survey::{ProxyGroup, Survey, ZonePlan};

use crate::terminal::{Colour, Paint, safe};

/// Formats the `plan` field of the response to `POST /changesets?plan=true`.
pub(crate) fn lines(plan: &Survey<ZonePlan>, paint: Paint) -> String {
    let mut out = String::new();
    for zone in &plan.zones {
        let title = format!("Zone {}: {} of {} proxies change", zone.zone, zone.changed, zone.proxies);
        out += &format!("\n{}\n", paint.paint(Colour::Bold, &safe(&title)));
        zone.groups.iter().for_each(|group| out += &of_group(group, paint));
        out += &more(&zone.groups, zone.group_count, "  ", "groups of proxies");
    }
    for missing in &plan.missing {
        let title = format!("Zone {}: not known, {}", missing.zone, missing.reason);
        out += &format!("\n{}\n", paint.paint(Colour::Yellow, &safe(&title)));
    }
    out
}

fn of_group(group: &ProxyGroup, paint: Paint) -> String {
    let mut out = safe(&format!("  {}\n", group.proxies.join(", "))) + &more(&group.proxies, group.proxy_count, "  ", "proxies");
    for warning in &group.warnings {
        out += &format!("    {}\n", paint.paint(Colour::Yellow, &safe(&format!("warning: {warning}"))));
    }
    for resource in &group.resources {
        out += &safe(&format!("    {} {} {}\n", resource.operation, resource.kind, resource.name));
        for field in &resource.fields {
            out += &safe(&format!("      {}\n", field.path));
            for (side, sign, colour) in [(&field.before, '-', Colour::Red), (&field.after, '+', Colour::Green)] {
                if let Some(value) = side {
                    out += &format!("      {}\n", paint.paint(colour, &safe(&format!("{sign} {value}"))));
                }
            }
        }
        out += &more(&resource.fields, resource.field_count, "      ", "fields");
    }
    out + &more(&group.resources, group.resource_count, "    ", "resources")
}

/// Returns the "and N more" line for a list that was truncated from `count` items, or an empty string if it was not truncated.
fn more<T>(list: &[T], count: usize, indent: &str, what: &str) -> String {
    match count.saturating_sub(list.len()) {
        0 => String::new(),
        more => format!("{indent}… and {more} more {what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plan_says_what_it_leaves_out() {
        let field = json!({"path": "/timeout", "before": "\"15s\"", "after": "\"1s\""});
        let route = json!({"operation": "update", "type": "RouteConfiguration", "name": "backend", "fields": [field], "fieldCount": 1});
        let group = json!({"proxies": ["web-1"], "proxyCount": 30, "resources": [route], "resourceCount": 1});
        let east = json!({"zone": "east", "proxies": 40, "changed": 30, "groups": [group], "groupCount": 1});
        let plan = json!({"zones": [east], "missing": [{"zone": "west", "reason": "it is offline"}]});
        let wanted = "\nZone east: 30 of 40 proxies change\n  web-1\n  … and 29 more proxies\n    update RouteConfiguration backend\n      /timeout\n      \
                      - \"15s\"\n      + \"1s\"\n\nZone west: not known, it is offline\n";
        assert_eq!(lines(&serde_json::from_value(plan).unwrap(), Paint(false)), wanted);
    }
}
