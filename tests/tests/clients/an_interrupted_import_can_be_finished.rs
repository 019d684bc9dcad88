//! A repeated import finishes the library that the first one has begun, even with `--if-absent`.

use anyhow::Context as _;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn if_absent_finishes_half_a_library_but_undoes_no_rollback() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    for number in 1..=3 {
        let source = format!("return {{ number = function() return {number} end }}");
        client.admin().upload_library("app", source).await?;
    }
    let export = cirrus.succeeds(&["export"]).await?;
    let first_version = export
        .lines()
        .position(|line| line.contains("library_version"))
        .context("a version")?;

    let import = ["import", "json", "-", "--if-absent"];
    for version_count in 1..=3 {
        // Under another name, the library is new to the cluster.
        let name = format!("copy{version_count}");
        let whole = export.replace("\"app\"", &format!("\"{name}\""));
        let procedure = format!("{name}.number");
        let call = ["call", &procedure, "--key", "any"];

        let cut_off: Vec<&str> = whole.lines().take(first_version + version_count).collect();
        let run = cirrus.run_with_input(&import, &cut_off.join("\n")).await?;
        assert!(run.code != 0, "{run:?}");
        let run = cirrus.run_with_input(&import, &whole).await?;
        assert_eq!(run.code, 0, "{run:?}");
        assert_eq!(cirrus.succeeds(&call).await?, "3\n", "{name}");

        client
            .admin()
            .release_stored_version(&name, 1, 0, "test")
            .await?;
        let run = cirrus.run_with_input(&import, &whole).await?;
        assert!(run.errors.contains("stays at version 1"), "{run:?}");
        assert_eq!(cirrus.succeeds(&call).await?, "1\n", "{name}");
    }
    Ok(())
}
