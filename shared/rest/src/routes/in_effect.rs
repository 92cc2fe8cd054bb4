//! `GET /_in-effect?revision=N&history=H&wait=5s`: shows which proxies run the change that a revision has made. Without `revision`, it
//! shows which run all changes so far. Every caller may send this request, but only administrators and users with a role may use `wait`.

use http::StatusCode;

use super::{Answer, applied};
use crate::{
    call::{Call, json},
    in_effect::{self, Changes},
    wait,
};

pub(super) async fn get(call: Call) -> Answer {
    let wanted = applied::revision(&call)?;
    let changes = match call.query.first("revision") {
        "" => Changes::UpTo(wanted),
        _ => Changes::Of(wanted),
    };
    let time = wait::time(&call, wait::WAIT_HEADER, "wait")?;
    let _place = time.map(|_| wait::permit(&call)).transpose()?;
    let answer = in_effect::until_run(&call, changes, time.unwrap_or_default()).await;
    Ok(json(StatusCode::OK, &answer))
}
