//! Prepares endpoints for adaptive round robin, which replaces the weights of hosts.
//!
//! The hosts of one locality are peers: only they are compared, and calls move only among them. So zones, drains and affinity tags keep
//! their shares, however slow a locality is.

use crate::plan::{LoadAssignmentPlan, endpoint::PEER_GROUP};

/// Returns the endpoints with a weight for each locality, and with the tag [`PEER_GROUP`] on each host.
pub(crate) fn group(endpoints: &LoadAssignmentPlan) -> LoadAssignmentPlan {
    let mut grouped = endpoints.clone();
    for group in &mut grouped.groups {
        let sum = group.endpoints.iter().fold(0, |sum: u32, host| sum.saturating_add(host.weight));
        group.weight.get_or_insert(sum.max(1));
        let name = format!("/{}/{}/{}", group.priority, group.zone, group.sub_zone);
        for host in &mut group.endpoints {
            host.weight = 1;
            host.tags.insert(PEER_GROUP.to_owned(), name.clone());
        }
    }
    grouped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{
        IpAndPort,
        endpoint::{EndpointPlan, LocalityGroup},
    };

    #[test]
    fn localities_keep_the_shares_of_their_hosts() {
        let locality = |zone: &str, weight, hosts: &[u32]| {
            let ip = [192, 0, 2, 1].into();
            let host = |(port, weight): (u16, &u32)| EndpointPlan {
                weight: *weight,
                ..EndpointPlan::at(IpAndPort { ip, port }, [].into())
            };
            LocalityGroup {
                zone: zone.to_owned(),
                sub_zone: String::new(),
                priority: 0,
                weight,
                endpoints: (1..).zip(hosts).map(host).collect(),
            }
        };
        let grouped = group(&LoadAssignmentPlan {
            groups: vec![
                locality("east", None, &[4, 4]),
                locality("north", Some(90), &[1]),
                locality("west", None, &[1, 1]),
            ],
            overprovisioning: None,
        });
        let found = grouped.without_labels().groups.into_iter();
        let found = Vec::from_iter(found.map(|one| format!("{:?} {}", one.weight, one.endpoints[0].tags[PEER_GROUP])));
        assert_eq!(found, ["Some(8) /0/east/", "Some(90) /0/north/", "Some(2) /0/west/"]);
    }
}
