<!-- The POM with which `cargo xtask services` downloads ElasticMQ and its runtime dependencies. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>einmal</groupId>
  <artifactId>elasticmq-server</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.elasticmq</groupId>
      <artifactId>elasticmq-server_2.13</artifactId>
      <version>@VERSION@</version>
    </dependency>
  </dependencies>
</project>
