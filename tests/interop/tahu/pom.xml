<?xml version="1.0" encoding="UTF-8"?>
<!-- Eclipse Tahu, the reference implementation of Sparkplug. The tests compare Tidegate's codec with it. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>tidegate.tests</groupId>
  <artifactId>tahu</artifactId>
  <version>1</version>
  <packaging>pom</packaging>

  <dependencies>
    <dependency>
      <groupId>org.eclipse.tahu</groupId>
      <artifactId>tahu-core</artifactId>
      <version>1.0.14</version>
    </dependency>
  </dependencies>
</project>
