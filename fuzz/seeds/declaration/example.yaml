revision: 1
buckets:
  archive:
    object_lock: {mode: COMPLIANCE, days: 30}
    encryption: AES256
    ownership: BucketOwnerEnforced
    public_access_block: {BlockPublicAcls: true, BlockPublicPolicy: true}
    policy:
      Version: "2012-10-17"
      Statement:
        - Effect: Deny
          Principal: {AWS: "arn:aws:iam::kodiak:user/app"}
          Action: s3:GetObject
          Resource: arn:aws:s3:::archive/*
  logs:
    quota: {bytes: 10GiB, objects: 1000000}
    lifecycle:
      Rules:
        - Status: Enabled
          Filter: {Prefix: site/}
          Expiration: {Days: 90}
  site:
    versioning: true
    acl: public-read
    tags: {team: web}
    website:
      IndexDocument: {Suffix: index.html}
    cors:
      CORSRules:
        - {AllowedOrigins: ["https://example.com"], AllowedMethods: [GET, HEAD]}
    logging:
      LoggingEnabled: {TargetBucket: logs, TargetPrefix: site/}
policies:
  publish:
    description: Uploads the website
    document: |
      {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::site/*"}]
      }
groups:
  readers:
    policies: [AmazonS3ReadOnlyAccess]
users:
  app:
    groups: [readers]
    keys:
      - access_key: app
        secret_key: {env: APP_SECRET}
roles:
  publisher:
    policies: [publish]
    max_session_seconds: 7200
    trust:
      Version: "2012-10-17"
      Statement:
        - {Effect: Allow, Principal: {AWS: "arn:aws:iam::806264695674:user/app"}, Action: "sts:AssumeRole"}
end: true
