"""Says on which page each gRPC method appears. The generator fails for a method that is in neither table.

Each table has the names of methods by their service, in the order of the page.
"""

# What an application calls while it serves its end users. Keep this table short.
FOR_APPLICATIONS = {
    "KeyValue": "Get Put Delete Increment Expire DeleteRange Batch Transact Scan Watch Pipeline ListUsers DeleteUser",
    "Procedures": "Call",
    "Sql": "Execute Query QueryStream Run",
    "Live": "Subscribe",
    "Changes": "Follow",
    "Redis": "Execute",
}

# What operators, deployments and tools call.
FOR_ADMINISTRATION = {
    "Cluster": """
        Status GetMetrics Top KillActivity Verify InitCluster AddNode DrainNode RemoveNode SplitShards GetPlan PauseMoves ListEvents ListJobs
        GetSettings ChangeSettings GetLogFilter SetLogFilter GetDiagnostics FinalizeUpgrade RestartNode StopNode Recover LiftQuarantine
    """,
    "Procedures": """
        UploadLibrary LintLibrary TestLibrary SetLibraryLimits ListLibraries ListLibraryVersions
        GetLibrary DeleteLibrary ListRunningCalls ListCallErrors FollowLogs KillCall ScheduleProcedure ListSchedules DeleteSchedule
        ListTimers ChangeTimers ChangeMatchingTimers ListTimerJobs CancelTimerJob PauseTimers ResumeTimers ListTimerPauses ImportTimers
        StartBackfill ListBackfills ChangeBackfill
    """,
    "Projects": "Deploy Promote Rollback ListReleases GetShadow StopShadow",
    "Sql": """
        QueryAll Remove Describe List Export Import PutSchema TrySchema ChangeRollout WithdrawSchema GetSchema ListSchemas SchemaStatus
        MigrateDatabases PutSphivedbSettings
    """,
    "Backups": "CreateBackup GetBackupStatus ScheduleBackups StopBackups Restore CancelRestore",
    "History": "Get Query RestoreUsers ListUserRestores CancelUserRestore",
    "Access": "GetAccess ChangeAccess CreateToken TestAccess FollowAudit GetUsage",
    "Security": "GetSecurityStatus InviteNode Enroll IssueCertificate RotateAuthority RotateClusterKeys ConfirmSavedKey ForgetClusterKey EraseUsers",
}
