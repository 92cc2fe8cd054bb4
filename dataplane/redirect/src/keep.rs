//! Keeps the redirection in force when somebody removes its table.
//!
//! `nft flush ruleset` removes all tables. Debian's `nftables.service` runs it whenever it starts, stops or reloads, and so do other tools. This
//! module follows the kernel's events, and installs the table again. Meanwhile a [`crate::copy`] redirects. Without a copy, callers reach the
//! application without an identity check, and [`crate::bypass`] closes their connections afterwards.
use std::time::Duration;

use ursa_runtime::error::ErrorChain;

use crate::copy::{TableCopy, has_rules};
use crate::host::{Error, RedirectInstaller};
use crate::netlink::Socket;
use crate::ruleset::TABLE;
use crate::tools::ToolInvocation;

/// Maximum pause after a failed installation.
const RETRY: Duration = Duration::from_secs(5);
const NO_COPY: &str = "warning: a reload of the firewall will interrupt the redirection";

impl RedirectInstaller {
    /// Calls `install` whenever the nftables table is missing or empty. `is_wanted` says whether to retry after a failure.
    ///
    /// # Errors
    /// The kernel cannot be queried, or `install` fails while there is no copy.
    pub(crate) fn keep<E: From<Error> + std::error::Error + 'static>(
        &self,
        with_copy: bool,
        is_wanted: impl Fn() -> bool,
        install: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        self.check_rights().map_err(Error::from)?;
        let events = Socket::subscribe().map_err(Error::Netlink)?;
        let mut copy = TableCopy::new().map_err(Error::Netlink)?;
        let (with_copy, mut has_warned) = (with_copy && self.supports_copy(), false);
        loop {
            let mut timeout = None;
            if !has_rules(TABLE).map_err(Error::Netlink)? {
                match install() {
                    Ok(()) => eprintln!("somebody removed the redirection of traffic to the sidecar: it is installed again"),
                    // An exit would remove the copy too.
                    Err(why) if copy.exists() && is_wanted() => {
                        eprintln!("error: only the copy of the rules redirects traffic: {}", ErrorChain(&why));
                        timeout = Some(RETRY);
                    }
                    Err(why) => return Err(why),
                }
            }
            if with_copy && let Err(why) = copy.update() {
                if !std::mem::replace(&mut has_warned, true) {
                    eprintln!("{NO_COPY}: the rules cannot be copied: {why}");
                }
                // An outdated copy would redirect what the table no longer does.
                copy = TableCopy::new().map_err(Error::Netlink)?;
            }
            events.wait(timeout).map_err(Error::Netlink)?;
        }
    }

    /// Whether the kernel has tables with an owner, and nft can list them. Warns if not.
    fn supports_copy(&self) -> bool {
        let check = ToolInvocation::new(&self.tools.nft, &["--check", "add table inet ursa_check { flags owner; }"]).run();
        check
            .inspect_err(|_| eprintln!("{NO_COPY}: preventing that needs Linux 5.12 and nftables 0.9.9"))
            .is_ok()
    }
}
