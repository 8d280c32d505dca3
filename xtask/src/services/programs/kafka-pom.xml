<!-- The POM with which `cargo xtask services` downloads the Kafka server and its runtime dependencies. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>einmal</groupId>
  <artifactId>kafka-server</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka_2.13</artifactId>
      <version>@VERSION@</version>
    </dependency>
    <!-- Kafka depends on log4j, but not on the SLF4J binding for it. The version must match that of its log4j. -->
    <dependency>
      <groupId>org.apache.logging.log4j</groupId>
      <artifactId>log4j-slf4j-impl</artifactId>
      <version>2.25.4</version>
    </dependency>
  </dependencies>
</project>
