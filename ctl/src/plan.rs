//! Formats a plan as text: for each zone, which proxies would change, and how their Envoy configuration would differ. Does no I/O.
use ursa_questions::survey::{ClosedConnections, ProxyGroup, Survey, ZonePlan};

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
    out += &closes(group, paint);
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

/// Says which open connections the change closes at the proxies of a group.
fn closes(group: &ProxyGroup, paint: Paint) -> String {
    let line = |text: String| format!("    {}\n", paint.paint(Colour::Yellow, &safe(&text)));
    match &group.closes {
        None => line("it is not known whether connections close: the zone has an older version".to_owned()),
        Some(closes) if closes.is_empty() => "    no connection closes\n".to_owned(),
        Some(closes) => {
            let one = |closed: &ClosedConnections| {
                let only = if closed.only.is_empty() {
                    String::new()
                } else {
                    format!(" for {}", closed.only.join(", "))
                };
                line(format!(
                    "closes the connections at port {} ({}){only}: {}",
                    closed.port, closed.listener, closed.reason
                ))
            };
            closes.iter().map(one).collect::<String>() + &more(closes, group.close_count, "    ", "listeners whose connections close")
        }
    }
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
        let group = json!({"proxies": ["web-1"], "proxyCount": 30, "resources": [route], "resourceCount": 1, "closes": []});
        let east = json!({"zone": "east", "proxies": 40, "changed": 30, "groups": [group], "groupCount": 1});
        let plan = json!({"zones": [east], "missing": [{"zone": "west", "reason": "it is offline"}]});
        let wanted = "\nZone east: 30 of 40 proxies change\n  web-1\n  … and 29 more proxies\n    no connection closes\n    update RouteConfiguration backend\n      /timeout\n      \
                      - \"15s\"\n      + \"1s\"\n\nZone west: not known, it is offline\n";
        assert_eq!(lines(&serde_json::from_value(plan).unwrap(), Paint(false)), wanted);
    }

    #[test]
    fn a_plan_says_which_connections_close_or_that_it_does_not_know() {
        let said = |group| closes(&serde_json::from_value(group).unwrap(), Paint(false));
        let closed = json!({"listener": "egress", "port": 10002, "only": ["db"], "reason": "a caller loses its permission"});
        let wanted = "    closes the connections at port 10002 (egress) for db: a caller loses its permission\n    … and 2 more listeners whose connections close\n";
        assert_eq!(said(json!({"closes": [closed], "closeCount": 3})), wanted);
        assert!(said(json!({})).contains("not known"));
    }
}
