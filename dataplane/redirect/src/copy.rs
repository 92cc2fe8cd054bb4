//! A protected copy of Ursa's table, which redirects while the table itself is missing.
//!
//! The copy has the flag `owner` (Linux 5.12): `flush ruleset` skips it, only the socket that created it can change it, and it ends with that
//! socket. The table itself has no owner, so it outlives this process, and the commands of every version can change it.
//!
//! Source: Linux, `nft_flush` and `nft_rcv_nl_event` in `net/netfilter/nf_tables_api.c`. The numbers are those of
//! `include/uapi/linux/netfilter/nf_tables.h`.
use std::io;

use crate::netlink::{Attributes, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, Socket, request};
use crate::ruleset::TABLE;

/// The name of the copy. **The final space is needed.** People save `nft list ruleset` as their firewall, and the kernel refuses a whole file
/// that names a table of another process. nft drops the space when it reads the file, and creates another table, which ends with that nft.
/// For the same reason nft cannot create the copy, so this module uses netlink.
pub(crate) const COPY: &str = "ursa_copy ";

const NEWTABLE: u8 = 0;
const DELTABLE: u8 = 2;
const NEWCHAIN: u8 = 3;
const GETCHAIN: u8 = 4;
const NEWRULE: u8 = 6;
const GETRULE: u8 = 7;
const NEWSET: u8 = 9;
const GETSET: u8 = 10;
const NEWSETELEM: u8 = 12;
const GETSETELEM: u8 = 13;
const GETGEN: u8 = 16;

/// The attribute with the table's name, in every kind of object.
const TABLE_NAME: u16 = 1;
const TABLE_FLAGS: u16 = 2;
const TABLE_F_OWNER: i32 = 2;
const GEN_ID: u16 = 1;
const CHAIN_HOOK: u16 = 4;
const HOOK_PRIORITY: u16 = 2;
const RULE_CHAIN: u16 = 2;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_ID: u16 = 10;
/// The flag of a set whose elements expire.
const SET_TIMEOUT: i32 = 0x10;
const LIST_ELEMENTS: u16 = 3;
const ELEM_KEY: u16 = 1;
const ELEM_FLAGS: u16 = 3;
/// The attributes that define a chain: name, hook, policy and type.
const OF_CHAIN: [u16; 4] = [3, CHAIN_HOOK, 5, 7];
/// The attributes that define a set: name, flags, type and length of keys and of values, description, timeout and user data.
const OF_SET: [u16; 9] = [SET_NAME, SET_FLAGS, 4, 5, 6, 7, 9, 11, 13];
/// The attributes that define a rule: chain and expressions.
const OF_RULE: [u16; 2] = [RULE_CHAIN, 4];

/// The owner of the copy. Dropping it removes the copy.
pub(crate) struct TableCopy {
    socket: Socket,
    /// The requests that created the current copy. Empty if there is none.
    content: Vec<u8>,
}

impl TableCopy {
    /// Opens the socket. [`Self::update`] creates the copy.
    pub(crate) fn new() -> io::Result<Self> {
        Socket::open().map(|socket| Self {
            socket,
            content: Vec::new(),
        })
    }

    pub(crate) fn exists(&self) -> bool {
        !self.content.is_empty()
    }

    /// Makes the copy equal to the table, in one transaction. Does nothing if the table has no rules, or if any table changes meanwhile. So
    /// call it after every change.
    pub(crate) fn update(&mut self) -> io::Result<()> {
        let before = generation(&self.socket)?;
        match self.replace(before) {
            Err(_) if generation(&self.socket)? != before => Ok(()),
            result => result,
        }
    }

    fn replace(&mut self, generation: i32) -> io::Result<()> {
        let Some(content) = self.read()?.filter(|content| *content != self.content) else {
            return Ok(());
        };
        let mut requests = Vec::new();
        if self.exists() {
            requests = request(DELTABLE, 0, &in_table(COPY, Attributes::default()))?;
        }
        requests.extend(&content);
        self.socket.commit(generation, requests)?;
        self.content = content;
        Ok(())
    }

    /// Reads the table, and returns the requests that create its copy. Returns `None` if the table has no rules.
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let all = |kind| list(&self.socket, kind, TABLE, Attributes::default());
        let create = |kind, object| request(kind, NLM_F_CREATE | NLM_F_APPEND, &in_table(COPY, object));
        let rules = all(GETRULE)?;
        if !rules.iter().any(is_inbound) {
            return Ok(None);
        }
        let mut requests = create(NEWTABLE, Attributes::default().with(TABLE_FLAGS, &TABLE_F_OWNER.to_be_bytes()))?;
        for mut chain in all(GETCHAIN)? {
            let hook = Attributes::parse(chain.get(CHAIN_HOOK));
            if !hook.0.is_empty() {
                // The table itself decides first.
                let later = hook.number(HOOK_PRIORITY).saturating_add(1);
                chain = chain.with(CHAIN_HOOK, &hook.with(HOOK_PRIORITY, &later.to_be_bytes()).encode()?);
            }
            requests.extend(create(NEWCHAIN, chain.only(&OF_CHAIN))?);
        }
        for (id, set) in (1_u32..).zip(all(GETSET)?) {
            requests.extend(create(NEWSET, set.only(&OF_SET).with(SET_ID, &id.to_be_bytes()))?);
            let elements = self.elements(&set)?;
            if !elements.is_empty() {
                requests.extend(create(NEWSETELEM, set.only(&[SET_NAME]).with(LIST_ELEMENTS, &elements))?);
            }
        }
        for rule in rules {
            requests.extend(create(NEWRULE, rule.only(&OF_RULE))?);
        }
        Ok(Some(requests))
    }

    /// Returns the encoded elements of a set, in the order in which nft sends them: by key, and the end of an interval before the next start.
    fn elements(&self, set: &Attributes) -> io::Result<Vec<u8>> {
        if set.number(SET_FLAGS) & SET_TIMEOUT != 0 {
            return Ok(Vec::new());
        }
        let parts = list(&self.socket, GETSETELEM, TABLE, set.only(&[SET_NAME]))?;
        let mut elements = Vec::from_iter(parts.iter().flat_map(|part| Attributes::parse(part.get(LIST_ELEMENTS)).0));
        elements.sort_by_cached_key(|(_, element)| {
            let element = Attributes::parse(element);
            (element.get(ELEM_KEY).to_vec(), element.number(ELEM_FLAGS) == 0)
        });
        Attributes(elements).encode()
    }
}

/// Whether a table of the family `inet` exists and has rules for inbound connections.
pub(crate) fn has_rules(table: &str) -> io::Result<bool> {
    let socket = Socket::open()?;
    loop {
        let before = generation(&socket)?;
        let has_rules = list(&socket, GETRULE, table, Attributes::default())?.iter().any(is_inbound);
        // A listing may miss the rules of a table that is being replaced.
        if has_rules || generation(&socket)? == before {
            return Ok(has_rules);
        }
    }
}

/// Returns the number of the kernel's last transaction, once that is complete.
fn generation(socket: &Socket) -> io::Result<i32> {
    let answers = socket.exchange(&request(GETGEN, 0, &Attributes::default())?)?;
    // An empty transaction waits for the running one, and changes nothing. The kernel accepts the generation 0 at any time.
    socket.commit(0, Vec::new())?;
    Ok(answers.first().map_or(0, |answer| answer.number(GEN_ID)))
}

fn is_inbound(rule: &Attributes) -> bool {
    rule.get(RULE_CHAIN) == b"incoming\0"
}

fn in_table(table: &str, object: Attributes) -> Attributes {
    object.with(TABLE_NAME, format!("{table}\0").as_bytes())
}

fn list(socket: &Socket, kind: u8, table: &str, filter: Attributes) -> io::Result<Vec<Attributes>> {
    let filter = in_table(table, filter);
    let mut objects = socket.exchange(&request(kind, NLM_F_DUMP, &filter)?)?;
    // The kernel lists the chains of all tables.
    objects.retain(|object| object.get(TABLE_NAME) == filter.get(TABLE_NAME));
    Ok(objects)
}
