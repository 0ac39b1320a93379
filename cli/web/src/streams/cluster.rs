//! Streams that show a part of the model. A browser gets one page of a list, however large the cluster is.

use admin::status::observation::Reading;
use explain_types::ObjectId;
use kubectl::error::{Error, Result};
use serde_json::json;

use crate::model::Model;
use crate::stream::{Paging, Stream, decode};

/// Sends the health of the cluster, which all views show.
pub async fn state(stream: &Stream) -> Result<()> {
    stream.follow_model(|model| Ok(json!(model.overview.state))).await
}

/// Sends the state of the cluster with one page of its problems.
pub async fn overview(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let select = |model: &Model| {
        let mut overview = json!(model.overview);
        overview["problems"] =
            paging.select(8, &model.overview.problems, |it| it.problem.source.name.clone());
        Ok(overview)
    };
    stream.follow_model(select).await
}

/// Sends a page of the applications, or of those that contain `object`.
pub async fn applications(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let object: Option<ObjectId> = decode(&stream.params["object"])?;
    let select = |model: &Model| {
        let selected = model.applications.iter();
        let selected =
            selected.filter(|it| object.as_ref().is_none_or(|id| it.items().any(|item| item.id == *id)));
        let mut page = paging.select(20, selected, |it| it.items().map(|item| item.search_text()).collect());
        page["gaps"] = json!(model.application_gaps);
        page["caveats"] = json!(model.pod_gaps);
        Ok(page)
    };
    stream.follow_model(select).await
}

/// Sends a page of the Apps, or only `object`.
pub async fn apps(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let object: Option<ObjectId> = decode(&stream.params["object"])?;
    let select = |model: &Model| {
        let apps =
            read(&model.apps)?.iter().filter(|app| object.as_ref().is_none_or(|id| app.item.id == *id));
        Ok(paging.select(10, apps, |app| app.item.search_text()))
    };
    stream.follow_model(select).await
}

/// Sends a page of the nodes, which is shorter with `brief`.
pub async fn nodes(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let size = if stream.params["brief"] == true { 5 } else { 24 };
    let select = |model: &Model| Ok(paging.select(size, read(&model.nodes)?, |node| node.item.search_text()));
    stream.follow_model(select).await
}

/// Sends the drawing of the network with a page of its pairs; null if no node uses it.
pub async fn network(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let select = |model: &Model| {
        let Some(map) = read(&model.network)? else { return Ok(json!(null)) };
        let mut network = json!(map);
        network["pairs"] = paging.select(50, &map.pairs, |pair| pair.line());
        Ok(network)
    };
    stream.follow_model(select).await
}

/// Sends a page of the pods, or of those that belong to `object`: a node, a workload, a controller or the pod itself.
pub async fn pods(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let object: Option<ObjectId> = decode(&stream.params["object"])?;
    let select = |model: &Model| {
        let pods =
            read(&model.pods)?.iter().filter(|pod| object.as_ref().is_none_or(|id| pod.belongs_to(id)));
        let mut page = paging.select(50, pods, |pod| pod.item.search_text() + &pod.node);
        page["caveats"] = json!(model.pod_gaps);
        Ok(page)
    };
    stream.follow_model(select).await
}

/// Sends a page of the images.
pub async fn images(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let select = |model: &Model| {
        Ok(paging.select(50, read(&model.images)?, |it| it.item.search_text() + &it.repository))
    };
    stream.follow_model(select).await
}

/// Sends a page of the builds.
pub async fn builds(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    let select =
        |model: &Model| Ok(paging.select(50, read(&model.builds)?, |it| it.item.search_text() + &it.tags));
    stream.follow_model(select).await
}

/// Sends the first objects that match the filter.
pub async fn search(stream: &Stream) -> Result<()> {
    let paging: Paging = decode(&stream.params)?;
    stream.follow_model(|model| Ok(paging.select(8, model.items(), |item| item.search_text()))).await
}

fn read<T>(reading: &Reading<T>) -> Result<&T> {
    reading.as_ref().map_err(|failure| Error::Message(failure.message.clone()))
}
