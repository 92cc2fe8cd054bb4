//! Checks before a scenario starts that all its addresses are free, and reports all that are in use in one error, with advice.
//!
//! No address stays bound. A port may still be taken between the check and the start of a program, which then reports the error itself.
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

/// The error for addresses that cannot be bound. Each entry has the address, the process that needs it, and the problem.
#[derive(Debug, thiserror::Error)]
#[error("cannot start, these addresses are not free:\n{}\nAnother run may still be up. `ss -ltnp` shows who holds them.", lines(.0))]
pub struct AddressInUse(pub Vec<(SocketAddr, String, String)>);

fn lines(taken: &[(SocketAddr, String, String)]) -> String {
    taken
        .iter()
        .map(|(address, user, problem)| format!("  {address:<22} for {user}: {problem}"))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Tries to bind each address for a moment.
///
/// # Errors
/// Returns [`AddressInUse`] with all addresses that cannot be bound.
pub fn require_free<'a>(wanted: impl IntoIterator<Item = (SocketAddr, &'a str)>) -> Result<(), AddressInUse> {
    let mut taken = Vec::new();
    for (address, user) in wanted {
        if let Err(error) = TcpListener::bind(address) {
            let problem = if error.kind() == ErrorKind::AddrInUse {
                "in use".to_owned()
            } else {
                error.to_string()
            };
            taken.push((address, user.to_owned(), problem));
        }
    }
    if taken.is_empty() { Ok(()) } else { Err(AddressInUse(taken)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_check_names_used_addresses_and_holds_none() {
        let free = ursa_test_kit::network::next_address();
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = require_free([(held.local_addr().unwrap(), "global-cp API"), (free, "nobody")]).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("global-cp API: in use") && !text.contains("nobody"), "{text}");
        require_free([(free, "nobody")]).unwrap();
        require_free([(free, "nobody")]).unwrap();
    }
}
