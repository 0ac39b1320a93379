//! Stream of the variables of an App. A value is sent only if the parameter `reveal` has its name.

use api_typed::app::App;
use api_typed::object::Object as _;
use kubectl::error::Result;
use kubectl::rollout::variables::Stored;
use serde_json::{Value, json};

use crate::stream::{Refresh, Stream, decode};

pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let found = stream.object().await?;
    let app: App = decode(&found.value)?;
    let all = Stored::read(
        &stream.session.client,
        app.namespace(),
        app.name(),
        Some(&app),
    )
    .await?
    .list();

    let revealed = all
        .iter()
        .find(|variable| variable.name == stream.text("reveal"))
        .map(|variable| &variable.value);
    Ok((
        json!({"variables": all, "revealed": revealed}),
        Refresh::with_object(&found),
    ))
}
